//! Goal: the fuzz targets keep reaching their parsers. Method: runs them without libFuzzer.

use nezha_fuzz::TARGETS;

/// A changed byte in a value is valid only if the target corrects the checksums.
#[test]
fn each_seed_is_valid_and_so_is_a_seed_with_another_value() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        assert!(!seeds.is_empty(), "{}", target.name);
        for (number, mut seed) in seeds.into_iter().enumerate() {
            assert!((target.run)(&seed), "seed {number} of {}", target.name);
            if let Some(at) = seed.windows(5).position(|bytes| bytes == b"value") {
                seed[at + 4] = b'x';
                assert!((target.run)(&seed), "changed seed {number} of {}", target.name);
            }
        }
    }
}

#[test]
fn the_script_runs_all_targets() {
    let names = TARGETS.map(|target| target.name).join(" ");
    assert!(
        include_str!("../run.sh").contains(&format!("targets=({names})")),
        "{names}"
    );
}
