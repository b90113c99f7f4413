//! A progress bar, shown only on a terminal.

use indicatif::{ProgressBar, ProgressStyle};

/// A progress bar on standard error that counts bytes.
pub struct ProgressMeter(ProgressBar);

impl ProgressMeter {
    /// Creates a bar labelled `what`. It is hidden unless standard error is a terminal.
    pub fn bytes(what: &'static str) -> Self {
        let bar = ProgressBar::new(0);
        let template = "{prefix} [{bar:30}] {binary_bytes}/{binary_total_bytes} \
                        {binary_bytes_per_sec}, {eta} left {msg}";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_prefix(what);
        crate::warnings::print_above(&bar);
        Self(bar)
    }

    /// Increases the total.
    pub fn add_total(&self, bytes: u64) {
        self.0.inc_length(bytes);
    }

    /// Advances the bar.
    pub fn advance(&self, bytes: u64) {
        self.0.inc(bytes);
    }

    /// Sets the message beside the bar.
    pub fn set_message(&self, text: String) {
        self.0.set_message(text);
    }

    /// Hides the bar while `print` runs, so that the output appears above it.
    pub fn above(&self, print: impl FnOnce()) {
        self.0.suspend(print);
    }
}

impl Drop for ProgressMeter {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
