//! Compares host names.

/// The name without its domain, in lower case. Schedulers and nodes often differ in both.
pub fn short_name(host: &str) -> String {
    host.split('.').next().unwrap_or_default().to_lowercase()
}

/// Whether two names with the same [`short_name`] can be those of one host.
pub fn have_same_domain(one: &str, other: &str) -> bool {
    !one.contains('.') || !other.contains('.') || one.eq_ignore_ascii_case(other)
}
