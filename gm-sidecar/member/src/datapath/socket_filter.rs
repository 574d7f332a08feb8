//! Helpers for building classic BPF socket filters.

use socket2::SockFilter;

/// BPF instruction: opcode, operand, and the jump offset if a comparison is false.
pub(super) type Instruction = (u32, u32, u8);

pub(super) const LOAD_BYTE: u32 = libc::BPF_LD | libc::BPF_B | libc::BPF_ABS;
pub(super) const LOAD_16_BITS: u32 = libc::BPF_LD | libc::BPF_H | libc::BPF_ABS;
pub(super) const LOAD_32_BITS: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
/// Opcode that loads the IPv4 header length into the index register, as the base for indexed loads.
pub(super) const LOAD_IPV4_HEADER_LEN: u32 = libc::BPF_LDX | libc::BPF_B | libc::BPF_MSH;
pub(super) const LOAD_16_BITS_INDEXED: u32 = libc::BPF_LD | libc::BPF_H | libc::BPF_IND;
pub(super) const LOAD_32_BITS_INDEXED: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_IND;
/// Opcode that falls through if the accumulator equals the operand, and jumps otherwise.
pub(super) const JUMP_UNLESS_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;

/// Builds a BPF filter from `instructions` and appends two return instructions. The first accepts
/// the packet, and the second drops it.
pub(super) fn build_filter(instructions: &[Instruction]) -> Vec<SockFilter> {
    const RETURN: u32 = libc::BPF_RET | libc::BPF_K;
    instructions
        .iter()
        .chain(&[(RETURN, u32::MAX, 0), (RETURN, 0, 0)])
        // Narrow each opcode to `u16`. This is lossless, because opcodes have at most nine bits.
        .map(|&(code, operand, jump_if_false)| {
            SockFilter::new(code as u16, 0, jump_if_false, operand)
        })
        .collect()
}
