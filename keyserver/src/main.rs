//! Entry point of the key server binary.

/// Allocator that zeroizes freed memory, because the keys in the replicated state pass through many
/// buffers.
#[global_allocator]
static ALLOCATOR: runtime::memory::ZeroizingAllocator = runtime::memory::ZeroizingAllocator;

fn main() -> std::process::ExitCode {
    runtime::set_version!();
    keyserver::program::main()
}
