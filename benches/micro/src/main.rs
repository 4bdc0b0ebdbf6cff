//! Micro-benchmarks of the log and of apply.
//!
//! This is a program and not a `[[bench]]`, because the profile of `cargo bench` would compile RocksDB a
//! second time. `micro --bench` measures all benchmarks, `micro --bench FILTER` some, and `micro` runs each
//! once. The options are those of criterion (`--help`). Files are created below `NEZHA_MICRO_DIR`, which must
//! be on the disk to be measured; the default is the current directory.
#![forbid(unsafe_code)]

mod apply;
mod group;
mod log;
mod scratch;
mod sink;

use std::time::Duration;

use criterion::Criterion;

use crate::scratch::Scratch;

// As in kvd.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<()> {
    let scratch = Scratch::new()?;
    // Few long samples: the latency of a disk varies too much for short ones.
    let mut criterion = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(3))
        .without_plots()
        .configure_from_args();
    log::benchmarks(&mut criterion, &scratch);
    apply::benchmarks(&mut criterion, &scratch);
    criterion.final_summary();
    Ok(())
}
