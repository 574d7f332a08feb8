//! The operator binary.

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    operator::entry_point::main()
}
