//! A bounded list of messages. A data file that is given as a policy has a mistake on every line.

const SHOWN_MAX: usize = 20;

/// The first messages, and the number of the others.
#[derive(Default)]
pub struct Messages {
    shown: Vec<String>,
    omitted: u64,
}

impl Messages {
    /// Adds a message.
    pub fn push(&mut self, message: String) {
        if self.shown.len() < SHOWN_MAX {
            self.shown.push(message);
        } else {
            self.omitted += 1;
        }
    }

    /// True if no message was added.
    pub const fn is_empty(&self) -> bool {
        self.shown.is_empty()
    }

    /// The lines to print.
    pub fn lines(&self) -> Vec<String> {
        let count = (self.omitted > 0).then(|| format!("and {} more", self.omitted));
        self.shown.iter().cloned().chain(count).collect()
    }
}
