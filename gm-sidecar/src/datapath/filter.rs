//! Socket filters: programs of the classic BPF machine.

use socket2::SockFilter;

/// Code, operand and, for a comparison, how many instructions are skipped when it fails.
pub(super) type Instruction = (u32, u32, u8);

pub(super) const LOAD_OCTET: u32 = libc::BPF_LD | libc::BPF_B | libc::BPF_ABS;
pub(super) const LOAD_16_BITS: u32 = libc::BPF_LD | libc::BPF_H | libc::BPF_ABS;
pub(super) const LOAD_32_BITS: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
/// Reads the length of an IPv4 header, behind which the next two load.
pub(super) const SKIP_IPV4_HEADER: u32 = libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH;
pub(super) const LOAD_16_BITS_BEHIND: u32 = libc::BPF_LD | libc::BPF_H | libc::BPF_IND;
pub(super) const LOAD_32_BITS_BEHIND: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_IND;
/// Goes on when the value is the operand.
pub(super) const EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;

/// `instructions`, then one that takes a packet whole, and a last one that leaves it.
pub(super) fn program(instructions: &[Instruction]) -> Vec<SockFilter> {
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    instructions
        .iter()
        .chain(&[(RETURN, u32::MAX, 0), (RETURN, 0, 0)])
        // Codes have nine bits at most.
        .map(|&(code, operand, otherwise)| SockFilter::new(code as u16, 0, otherwise, operand))
        .collect()
}
