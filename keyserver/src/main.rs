//! The key server program.

/// Replicated state with its keys passes through many buffers.
#[global_allocator]
static MEMORY: runtime::memory::Erasing = runtime::memory::Erasing;

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    keyserver::program::main()
}
