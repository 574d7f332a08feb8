//! The operator binary.

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    operator::program::main()
}
