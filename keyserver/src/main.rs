//! Entry point of the key server binary.

/// Allocator that zeroizes freed memory. Secret keys are copied through many buffers as part of the
/// replicated state.
#[global_allocator]
static ALLOCATOR: runtime::memory::ZeroizingAllocator = runtime::memory::ZeroizingAllocator;

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    keyserver::program::main()
}
