//! The libFuzzer binary that `cargo xtask fuzz` runs. `GETVPN_FUZZ_TARGET` selects the target. If
//! `GETVPN_FUZZ_SEEDS` is set, the target's valid inputs are first written to that directory.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;

static TARGET: LazyLock<&fuzz::Target> = LazyLock::new(|| {
    let name = std::env::var("GETVPN_FUZZ_TARGET").expect("GETVPN_FUZZ_TARGET is set");
    fuzz::TARGETS.iter().find(|it| it.name == name).expect("GETVPN_FUZZ_TARGET names a target")
});

fn initialize() {
    let directory = std::env::var_os("GETVPN_FUZZ_SEEDS");
    for (index, seed) in (TARGET.seeds)().iter().enumerate() {
        // Running the seeds here keeps one-time setup out of the coverage.
        (TARGET.run)(seed);
        if let Some(directory) = &directory {
            std::fs::write(Path::new(directory).join(format!("seed-{index}")), seed)
                .expect("a writable corpus");
        }
    }
}

libfuzzer_sys::fuzz_target!(init: initialize(), |input: &[u8]| (TARGET.run)(input));
