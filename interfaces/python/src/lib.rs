//! The module `burstbay._native`. `burstbay/_native.pyi` describes it.

mod connection;
mod errors;
mod file;
mod instance;
mod lifetime;
mod residency;
mod waiting;

use pyo3::prelude::*;

#[pymodule(name = "_native", gil_used = true)]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    lifetime::register_handlers();
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<connection::Connection>()?;
    module.add_class::<file::File>()?;
    module.add_class::<residency::Operation>()?;
    module.add_function(wrap_pyfunction!(connection::environment, module)?)?;
    module.add_function(wrap_pyfunction!(lifetime::end_sessions, module)?)
}
