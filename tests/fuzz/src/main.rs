//! Runs the target `NEZHA_FUZZ_TARGET` with libFuzzer. Adds its seeds to the folder `corpus` first.
#![no_main]

use std::sync::LazyLock;

use nezha_fuzz::{TARGETS, Target};

static TARGET: LazyLock<Target> = LazyLock::new(|| {
    let name = std::env::var("NEZHA_FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.into_iter().find(|target| target.name == name);
    target.unwrap_or_else(|| {
        let names = TARGETS.map(|target| target.name).join(", ");
        panic!("unknown fuzz target '{name}'; choose from {names}")
    })
});

fn write_seeds() {
    for (number, seed) in (TARGET.seeds)().iter().enumerate() {
        std::fs::write(format!("corpus/seed-{number}"), seed).expect("the folder corpus is writable");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(), |input: &[u8]| {
    (TARGET.run)(input);
});
