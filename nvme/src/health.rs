//! The NVMe SMART / Health Information log page.

use std::time::Duration;

/// Size of the log page, in bytes.
pub const HEALTH_LOG_BYTES: usize = 512;

/// How often providers read the log page. Drives update it about once a minute.
pub(crate) const HEALTH_INTERVAL: Duration = Duration::from_secs(10);

/// A controller's report on its own condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Health {
    /// Composite temperature, if the controller has a sensor.
    pub temperature_celsius: Option<i32>,
    /// Share of the rated endurance that is used up. May exceed 100.
    pub wear_percent: u8,
    /// Unrecovered data integrity errors over the controller's life.
    pub media_errors: u64,
    /// The Critical Warning bits; 0 if there is no warning.
    pub critical_warning: u8,
}

impl Health {
    /// Decodes log page 02h.
    pub fn from_log_page(page: &[u8; HEALTH_LOG_BYTES]) -> Self {
        let kelvin = u16::from_le_bytes([page[1], page[2]]);
        let media_errors = u128::from_le_bytes(std::array::from_fn(|at| page[160 + at]));
        Self {
            temperature_celsius: (kelvin != 0).then(|| i32::from(kelvin) - 273),
            wear_percent: page[5],
            media_errors: u64::try_from(media_errors).unwrap_or(u64::MAX),
            critical_warning: page[0],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_decoded_from_their_offsets() {
        let mut page = [0; HEALTH_LOG_BYTES];
        assert_eq!(Health::from_log_page(&page).temperature_celsius, None);
        page[..6].copy_from_slice(&[0x04, 0x43, 0x01, 100, 10, 7]);
        page[160..162].copy_from_slice(&[1, 1]);
        let expected = Health {
            temperature_celsius: Some(50),
            wear_percent: 7,
            media_errors: 257,
            critical_warning: 4,
        };
        assert_eq!(Health::from_log_page(&page), expected);
        page[175] = 1;
        assert_eq!(Health::from_log_page(&page).media_errors, u64::MAX);
    }
}
