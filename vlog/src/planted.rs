//! The macro behind which each planted bug stands. `jepsen/planted/` lists the bugs, and has the logic of the
//! larger ones.

#[cfg(debug_assertions)]
#[path = "../../jepsen/planted/mod.rs"]
pub mod list;

/// Plants a bug: a deliberate defect that the tests must find. Builds without debug assertions contain none.
///
/// - `planted!("name")` is true if the bug is enabled.
/// - `planted!("name" => statements)` runs the statements if the bug is enabled.
/// - `planted!(mod "path")` includes a file of `jepsen/planted/` as the module `bugs`.
#[cfg(debug_assertions)]
#[macro_export]
macro_rules! planted {
    (mod $path:literal) => {
        #[path = $path]
        mod bugs;
    };
    ($name:expr) => {
        $crate::planted::list::is_enabled($name)
    };
    ($name:expr => $($statements:tt)+) => {
        if $crate::planted::list::is_enabled($name) {
            $($statements)+;
        }
    };
}

/// Plants no bug, because this build has no debug assertions.
#[cfg(not(debug_assertions))]
#[macro_export]
macro_rules! planted {
    (mod $path:literal) => {};
    ($name:expr) => {
        false
    };
    ($name:expr => $($statements:tt)+) => {};
}
