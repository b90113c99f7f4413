//! Installs the buffer, and the layers that the icf file of `bbctl trace` asks for.

use bb_hosted::preloading::LAYERS_ONLY;
use bb_icf::{Run, Section};
use bb_intercept::{FileSystem, Layer};
use bb_interpose::Text;

use crate::buffer::Buffer;
use crate::cached::CacheLayer;
use crate::mount::{BUFFER, refuse};
use crate::routed::Routed;

pub fn install() {
    let buffer = || Box::new(Buffer::new(&BUFFER)) as Box<dyn FileSystem>;
    let Some(run) = Run::current() else {
        return bb_intercept::install(Some(buffer()), Vec::new());
    };
    let icf = run.icf().unwrap_or_else(|mistake| refuse(&format!("the icf file: {mistake}")));
    // SAFETY: the kernel passes a C string for `AT_EXECFN`.
    let started_as = unsafe { Text::from_ptr(libc::getauxval(libc::AT_EXECFN) as *const _) };
    let section = Run::section(&icf, started_as.get().unwrap_or_default()).0;
    let section: &Section = Box::leak(Box::new(section.cloned().unwrap_or_default()));
    let serves_buffer = std::env::var_os(LAYERS_ONLY)
        .is_none_or(|list| Some(list) != std::env::var_os("LD_PRELOAD"));
    let routed =
        Routed::new(&run, section, serves_buffer).map(|it| Box::new(it) as Box<dyn FileSystem>);
    let cache = || Box::new(CacheLayer::new(section, icf.cache)) as Box<dyn Layer>;
    let layers = section.rules.iter().any(|rule| rule.is_cached).then(cache);
    bb_intercept::install(
        routed.or_else(|| serves_buffer.then(buffer)),
        layers.into_iter().collect(),
    );
}
