//! `nezha._native`, the extension module that connects the Python package to the Rust client.
//!
//! Each method that needs the network returns a `Call`. `Client` blocks on it, and `AsyncClient` awaits
//! it, so both share everything else. `nezha/_native.pyi` declares the types.
//!
//! No future holds a Python object, and no thread of this module takes the GIL. The interpreter can therefore
//! exit or fork at any time.
#![forbid(unsafe_code)]

mod arguments;
mod call;
mod calls;
mod cluster;
mod failure;
mod files;
mod fork;
mod handle;
mod lease;
mod mailbox;
mod rows;
mod runtime;
mod scan;
mod transaction;
mod watch;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    rows::import_types(module.py())?;
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<call::Call>()?;
    module.add_class::<calls::Calls>()?;
    module.add_class::<cluster::Cluster>()?;
    module.add_class::<files::Files>()?;
    module.add_class::<files::StoredFile>()?;
    module.add_class::<files::Upload>()?;
    module.add_class::<lease::Lease>()?;
    module.add_class::<mailbox::Mailbox>()?;
    module.add_class::<scan::Scan>()?;
    module.add_class::<transaction::Transaction>()?;
    module.add_class::<watch::Watch>()
}
