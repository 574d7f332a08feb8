//! The key server for a test that replaces its clocks with `LD_PRELOAD`. `cargo xtask test` links
//! the real one statically, and a static program ignores that variable.

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    keyserver::program::main()
}
