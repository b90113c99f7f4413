//! `ADM_adhoc_context_t`: the settings of an ad hoc storage.

use std::ffi::c_int;
use std::time::Duration;

use crate::boundary::{Code, Text, call, choice, create, destructors, given, invalid};
use crate::names::absolute;

const FLUSH_INTERVAL: Duration = Duration::from_secs(30);
/// The options of `bbctl adhoc start` that a program can set, and whether each is a path.
const OPTIONS: [(&str, bool); 10] = [
    ("backing", true),
    ("capacity", false),
    ("directory", true),
    ("files", false),
    ("geometry", false),
    ("launcher", false),
    ("memory", false),
    ("mount-point", true),
    ("net-if", false),
    ("placement", false),
];

/// `ADM_adhoc_mode_t`
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    InJob,
    SeparateNew,
    SeparateExisting,
}

#[derive(Clone)]
pub struct Context {
    pub mode: Mode,
    /// The hint for the inputs of its jobs.
    pub access: &'static str,
    /// 0 is no limit.
    pub walltime_minutes: u32,
    pub flush_interval: Option<Duration>,
    pub options: std::collections::BTreeMap<&'static str, Vec<u8>>,
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_adhoc_context_create(
    _controller: Text<'_>,
    _stager: Text<'_>,
    mode: c_int,
    access: c_int,
    walltime_minutes: u32,
    should_flush: bool,
) -> Option<Box<Context>> {
    let modes = [Mode::InJob, Mode::InJob, Mode::SeparateNew, Mode::SeparateExisting];
    create(|| {
        Ok(Context {
            mode: choice(mode, &modes, "ADM_adhoc_mode_t")?,
            access: choice(access, &["read", "write", "read-write"], "ADM_adhoc_access_t")?,
            walltime_minutes,
            flush_interval: should_flush.then_some(FLUSH_INTERVAL),
            options: Default::default(),
        })
    })
}

destructors!(ADM_adhoc_context_destroy: Context);

#[unsafe(no_mangle)]
pub extern "C" fn ADM_adhoc_context_set_option(
    context: Option<&mut Context>,
    name: Text<'_>,
    value: Text<'_>,
) -> Code {
    call(|| {
        let (name, value) = (name.utf8("the option")?, value.bytes("the value")?);
        let Some((name, is_path)) = OPTIONS.into_iter().find(|it| it.0 == name) else {
            let all = OPTIONS.map(|it| it.0).join(", ");
            return Err(invalid(format!("'{}' is not one of {all}", name.escape_debug())));
        };
        let value = if is_path { absolute(value)? } else { value.to_vec() };
        given(context, "the context")?.options.insert(name, value);
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_adhoc_context_set_flush_interval(
    context: Option<&mut Context>,
    seconds: u32,
) -> Code {
    call(|| {
        let interval = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
        given(context, "the context").map(|context| context.flush_interval = interval)
    })
}
