//! The settings of a traced run: icf files, and their way to each process. See docs/users/icf.md.

mod directives;
mod run;
mod settings;
mod syntax;
#[cfg(test)]
mod tests;
mod wildcard;

pub use run::{Flavor, Run, VARIABLE};
pub use settings::{
    CacheSettings, Icf, NamePart, Probe, ProbeSettings, Proxy, Rule, Section, Selection,
};
pub use syntax::Mistake;
pub use wildcard::Pattern;
