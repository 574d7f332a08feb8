//! Assembles and attaches a `cgroup/connect4` BPF program. The constants are from `linux/bpf.h`.
#![allow(unsafe_code, reason = "the bpf system call has no safe wrapper")]

use std::fs::File;
use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use anyhow::{Context, Result};
use nix::libc;

const BPF_PROG_LOAD: u32 = 5;
const BPF_PROG_ATTACH: u32 = 8;
const BPF_PROG_TYPE_CGROUP_SOCK_ADDR: u32 = 18;
const BPF_CGROUP_INET4_CONNECT: u32 = 10;
const BPF_FUNC_GET_PRANDOM_U32: i32 = 7;

// Offsets in `struct bpf_sock_addr`.
const USER_IP4: i16 = 4;
const USER_PORT: i16 = 24;
const PROTOCOL: i16 = 36;

// Opcodes (RFC 9669).
const MOV64_REG: u8 = 0xbf;
const MOV32_IMM: u8 = 0xb4;
const MOD32_IMM: u8 = 0x94;
const LOAD32: u8 = 0x61;
const STORE32: u8 = 0x63;
const JNE32_IMM: u8 = 0x56;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;

/// The register that holds the pointer to `struct bpf_sock_addr`.
const CONTEXT: u8 = 6;

/// A Service port and its ready endpoints.
pub(super) struct Translation {
    pub(super) protocol: i32,
    pub(super) service: SocketAddrV4,
    pub(super) endpoints: Vec<SocketAddrV4>,
}

/// Encodes an instruction for a little-endian host.
fn instruction(opcode: u8, destination: u8, source: u8, offset: i16, value: i32) -> u64 {
    u64::from(opcode)
        | u64::from(source << 4 | destination) << 8
        | u64::from(offset.cast_unsigned()) << 16
        | u64::from(value.cast_unsigned()) << 32
}

/// Returns instructions that run `body` only if register 0 equals `value`.
fn if_equal(value: i32, body: Vec<u64>) -> Result<Vec<u64>> {
    let skip = instruction(JNE32_IMM, 0, 0, body.len().try_into()?, value);
    Ok([vec![skip], body].concat())
}

fn assemble(translations: &[Translation]) -> Result<Vec<u64>> {
    let fields = |address: &SocketAddrV4| {
        [
            (USER_IP4, i32::from_ne_bytes(address.ip().octets())),
            (USER_PORT, address.port().to_be().into()),
        ]
    };
    let allow = [instruction(MOV32_IMM, 0, 0, 0, 1), instruction(EXIT, 0, 0, 0, 0)];
    let mut program = vec![instruction(MOV64_REG, CONTEXT, 1, 0, 0)];
    for Translation { protocol, service, endpoints } in translations {
        let mut block = vec![
            instruction(CALL, 0, 0, 0, BPF_FUNC_GET_PRANDOM_U32),
            instruction(MOD32_IMM, 0, 0, 0, endpoints.len().max(1).try_into()?),
        ];
        for (index, endpoint) in (0..).zip(endpoints) {
            let stores = fields(endpoint).into_iter().flat_map(|(offset, value)| {
                [
                    instruction(MOV32_IMM, 0, 0, 0, value),
                    instruction(STORE32, CONTEXT, 0, offset, 0),
                ]
            });
            block.extend(if_equal(index, stores.chain(allow).collect())?);
        }
        for (offset, value) in fields(service).into_iter().chain([(PROTOCOL, *protocol)]) {
            block = if_equal(value, block)?;
            block.insert(0, instruction(LOAD32, 0, CONTEXT, offset, 0));
        }
        program.extend(block);
    }
    program.extend(allow);
    Ok(program)
}

/// Loads a program that replaces the address of each Service with that of a random endpoint.
pub(super) fn load(translations: &[Translation]) -> Result<OwnedFd> {
    #[repr(C)]
    struct Attributes {
        program_type: u32,
        instruction_count: u32,
        instructions: u64,
        license: u64,
        unused: [u32; 11],
        expected_attach_type: u32,
    }
    let program = assemble(translations)?;
    let attributes = Attributes {
        program_type: BPF_PROG_TYPE_CGROUP_SOCK_ADDR,
        instruction_count: program.len().try_into()?,
        instructions: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        unused: [0; 11],
        expected_attach_type: BPF_CGROUP_INET4_CONNECT,
    };
    let fd = bpf(BPF_PROG_LOAD, &attributes).context("cannot load the BPF program")?;
    // SAFETY: `BPF_PROG_LOAD` returns a new file descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Atomically replaces the program of `cgroup`.
pub(super) fn attach(program: &OwnedFd, cgroup: &Path) -> Result<()> {
    let cgroup = File::open(cgroup)?;
    let attributes =
        [cgroup.as_raw_fd(), program.as_raw_fd(), BPF_CGROUP_INET4_CONNECT.cast_signed()];
    bpf(BPF_PROG_ATTACH, &attributes).context("cannot attach the BPF program")?;
    Ok(())
}

fn bpf<T>(command: u32, attributes: &T) -> Result<i32> {
    // SAFETY: The pointer and size describe `attributes`. With attributes this short, both commands
    // only read memory.
    match unsafe {
        libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>())
    } {
        ..0 => Err(io::Error::last_os_error().into()),
        result => Ok(result.try_into()?),
    }
}
