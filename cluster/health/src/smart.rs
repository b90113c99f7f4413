//! A device's provider and SMART data in `bbadm cluster status`.

use bb_proto::meta::DeviceHealth;
use serde_json::{Value, json};

use crate::table::{Table, left, right};

/// The layout of [`columns`].
pub const TABLE: Table<4> =
    Table([left("provider", 8), right("temp", 4), right("wear", 4), right("errors", 6)]);

/// The Critical Warning bits of the NVMe specification, from bit 0.
const WARNINGS: [&str; 6] = [
    "spare capacity low",
    "temperature out of range",
    "reliability degraded",
    "read-only",
    "volatile memory backup failed",
    "persistent memory unreliable",
];

/// The active critical warnings, in words.
pub fn warnings(health: &DeviceHealth) -> Vec<String> {
    let set = (0..8).filter(|bit| health.critical_warning >> bit & 1 == 1);
    set.map(|bit: usize| WARNINGS.get(bit).map_or(format!("bit {bit}"), |&text| text.to_owned()))
        .collect()
}

/// Table columns, with a dash for each value that is unknown.
pub fn columns(provider: &str, health: Option<&DeviceHealth>) -> String {
    let [temperature, wear, errors] = [
        health.and_then(|health| health.temperature_celsius).map(|degrees| format!("{degrees}C")),
        health.map(|health| format!("{}%", health.wear_percent)),
        health.map(|health| health.media_errors.to_string()),
    ]
    .map(|value| value.unwrap_or_else(|| "-".to_owned()));
    let provider = if provider.is_empty() { "-" } else { provider };
    TABLE.row([&provider, &temperature, &wear, &errors])
}

/// Null for a device that is not open, and for a server that predates the field.
pub fn provider_json(provider: &str) -> Value {
    json!((!provider.is_empty()).then_some(provider))
}

/// Null for a device without SMART data.
pub fn health_json(health: Option<&DeviceHealth>) -> Value {
    json!(health.map(|health| json!({
        "temperature_celsius": health.temperature_celsius,
        "wear_percent": health.wear_percent,
        "media_errors": health.media_errors,
        "critical_warning": health.critical_warning,
        "warnings": warnings(health),
    })))
}
