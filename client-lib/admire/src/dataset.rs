//! Datasets, routes and hints.

use std::ffi::c_int;

use crate::boundary::{
    Code, Result, Text, call, choice, create, destructors, given, invalid, list,
};
use crate::job::{Caller, JobHandle};
use crate::server::Server;

#[derive(Clone)]
pub struct Dataset(pub Vec<u8>);

#[derive(Clone)]
pub struct Route(pub [Dataset; 2]);

/// `ADM_dataset_info_t`
#[derive(Default)]
pub struct Hints {
    lifespan: Option<&'static str>,
    usage: Option<&'static str>,
    access: Option<&'static str>,
    is_shared: bool,
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_dataset_create(id: Text<'_>) -> Option<Box<Dataset>> {
    create(|| Ok(Dataset(id.bytes("the dataset's id")?.to_vec())))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_dataset_route_create(
    source: Option<&Dataset>,
    target: Option<&Dataset>,
) -> Option<Box<Route>> {
    create(|| {
        Ok(Route([given(source, "the source")?, given(target, "the target")?].map(Clone::clone)))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_dataset_info_create() -> Option<Box<Hints>> {
    create(|| Ok(Hints::default()))
}

list!(ADM_dataset_list_create, ADM_dataset_list_destroy: Dataset);
destructors!(
    ADM_dataset_destroy: Dataset,
    ADM_dataset_route_destroy: Route,
    ADM_dataset_info_destroy: Hints,
);

fn set(hints: Option<&mut Hints>, change: impl FnOnce(&mut Hints) -> Result<()>) -> Code {
    call(|| change(given(hints, "the information")?))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_dataset_info_set_lifespan(hints: Option<&mut Hints>, value: c_int) -> Code {
    let names = ["temporary", "persistent"];
    set(hints, |hints| choice(value, &names, "ADM_lifespan_t").map(|it| hints.lifespan = Some(it)))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_dataset_info_set_usage(hints: Option<&mut Hints>, value: c_int) -> Code {
    let names = ["input", "output", "inout"];
    set(hints, |hints| choice(value, &names, "ADM_usage_t").map(|it| hints.usage = Some(it)))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_dataset_info_set_access(hints: Option<&mut Hints>, value: c_int) -> Code {
    let names = ["read", "write", "read-write", "read-modify-write"];
    set(hints, |hints| choice(value, &names, "ADM_access_t").map(|it| hints.access = Some(it)))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_dataset_info_set_shared(hints: Option<&mut Hints>, is_shared: bool) -> Code {
    call(|| given(hints, "the information").map(|hints| hints.is_shared = is_shared))
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_set_dataset_information(
    server: Option<&Server>,
    job: Option<&JobHandle>,
    dataset: Option<&Dataset>,
    hints: Option<&Hints>,
) -> Code {
    call(|| {
        let (caller, hints) = (Caller::new(server, job)?, given(hints, "the information")?);
        let name = caller.resolve(given(dataset, "the dataset")?)?;
        if matches!(hints, Hints { lifespan: None, usage: None, access: None, is_shared: false }) {
            return Err(invalid("the information is empty; use the ADM_dataset_info_set_* calls"));
        }
        let command = caller.server.command("dataset hint").option("job", caller.required_job()?);
        let command = command.optional("lifespan", hints.lifespan).optional("usage", hints.usage);
        let command = command.optional("access", hints.access).flag("shared", hints.is_shared);
        command.operands([name.to_bytes()]).run()
    })
}
