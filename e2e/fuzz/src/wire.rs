//! Targets for datagrams and Raft messages. The first byte of an input selects the parser.

use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use gdoi::wire as isakmp;
use gikev2::wire::{Identification, PayloadChain, PayloadType};
use keyserver::raft::transport::reencode_frame;
use keyserver_core::state::State;
use keyserver_core::state::command::Command;
use simulation::{Rng, RunningGroup, WildcardPsk};

const LOCAL: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(172, 20, 0, 2)), 848);
const REMOTE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 1, 0, 2)), 848);

thread_local! {
    static GROUP: RefCell<RunningGroup> = RefCell::new(RunningGroup::start());
}

fn with_selector(selector: u8, bytes: &[u8]) -> Vec<u8> {
    [&[selector], bytes].concat()
}

/// Splits the input into at most four datagrams, each preceded by its length.
fn split_datagrams(mut input: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let next = move || {
        let (length, rest) = input.split_first_chunk()?;
        let datagram;
        (datagram, input) = rest.split_at(usize::from(u16::from_be_bytes(*length)).min(rest.len()));
        Some(datagram.to_vec())
    };
    std::iter::from_fn(next).take(4)
}

/// Adds the generic payload header, which IKEv1 and IKEv2 share.
fn wrap_payload(body: &[u8]) -> Vec<u8> {
    [&[0, 0], &((body.len() + 4) as u16).to_be_bytes(), body].concat()
}

/// Copies the responder's SPI into a datagram of the same exchange, because a fuzzer cannot guess it.
fn continue_exchange(datagram: &mut [u8], response: Option<&gikev2::Transmit>) {
    let spis = response.and_then(|it| it.payload.first_chunk::<16>());
    if let Some((header, spis)) = datagram.first_chunk_mut::<16>().zip(spis)
        && header[..8] == spis[..8]
        && header[8] != 0
    {
        *header = *spis;
    }
}

pub(crate) fn gikev2(input: &[u8]) {
    match input {
        [] => {}
        [0, datagrams @ ..] => {
            let now = Instant::now();
            let mut rng = Rng::new(0, 0);
            let mut response = None;
            let mut config = gikev2::responder::Config::new(Identification::from_fqdn("ks"));
            config.pre_shared_keys = Some(Box::new(WildcardPsk::default()));
            let mut responder = gikev2::responder::Responder::new(config, now, &mut rng);
            for mut datagram in split_datagrams(datagrams) {
                continue_exchange(&mut datagram, response.as_ref());
                responder.handle_datagram(now, 0, LOCAL, REMOTE, &datagram, &mut rng);
                response = responder.poll_transmit().or(response);
                let _ = gikev2::rekey::acknowledgement::parse(&datagram);
                let _ = gikev2::rekey::time::parse(&datagram);
            }
            responder.handle_timeout(now + Duration::from_secs(3600), &mut rng);
            assert_eq!(responder.ike_sa_counts(), (0, 0), "unauthenticated state must expire");
        }
        [payload_type, body @ ..] => {
            let chain = PayloadChain {
                first: PayloadType(*payload_type),
                bytes: wrap_payload(body).into(),
            };
            let _ = chain.signature_range();
            if let Ok(payloads) = chain.parse() {
                let encoded =
                    PayloadChain::write(&payloads).expect("parsed payloads can be encoded");
                assert_eq!(encoded.parse(), Ok(payloads));
            }
        }
    }
}

pub(crate) fn gdoi(input: &[u8]) {
    macro_rules! round_trip {
        ($type:ident, $body:expr) => {{
            let parse = |body: &[u8]| {
                let bytes = wrap_payload(body);
                let payloads = isakmp::Payloads::parse(
                    isakmp::PayloadType(1),
                    &bytes,
                    0,
                    isakmp::TrailingBytes::Forbidden,
                )
                .ok()?;
                isakmp::$type::parse(payloads.iter().next()?).ok()
            };
            if let Some(value) = parse($body) {
                let mut chain = isakmp::PayloadChain::new();
                chain
                    .push(isakmp::PayloadType(1), |writer| value.write(writer))
                    .expect("a parsed payload can be encoded");
                assert_eq!(parse(&chain.as_bytes()[4..]), Some(value));
            }
        }};
    }
    match input {
        [0, datagrams @ ..] => {
            let now = Instant::now();
            let mut rng = Rng::new(0, 0);
            let mut response = None;
            let mut responder = gdoi::responder::Responder::new(gdoi::responder::Config::new(
                Box::new(WildcardPsk::default()),
            ));
            for mut datagram in split_datagrams(datagrams) {
                continue_exchange(&mut datagram, response.as_ref());
                responder.handle_datagram(now, LOCAL, REMOTE, &datagram, &mut rng);
                response = responder.poll_transmit().or(response);
                let _ = gdoi::push::acknowledgement::parse(&datagram);
            }
            responder.handle_timeout(now + Duration::from_secs(3600), &mut rng);
            assert_eq!(
                responder.total_and_half_open_sa_counts(),
                (0, 0),
                "unauthenticated state must expire"
            );
        }
        [1, body @ ..] => round_trip!(GroupPolicy, body),
        [2, body @ ..] => round_trip!(KeyDownload, body),
        [3, body @ ..] => round_trip!(Phase1Offer, body),
        [4, body @ ..] => round_trip!(Notification, body),
        [5, body @ ..] => round_trip!(Delete, body),
        _ => {}
    }
}

pub(crate) fn responder_seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> = (1..=54).map(|selector| with_selector(selector, &[0; 24])).collect();
    for member in 0..2 {
        let sent = GROUP.with_borrow(|group| group.datagrams_from_member(member));
        let framed: Vec<_> =
            sent.iter().map(|it| [&(it.len() as u16).to_be_bytes(), &it[..]].concat()).collect();
        seeds.extend(
            framed.windows(3).chain(framed.windows(1)).map(|it| with_selector(0, &it.concat())),
        );
    }
    seeds
}

pub(crate) fn member(input: &[u8]) {
    GROUP.with_borrow_mut(|group| match input {
        [0, datagram @ ..] => group.receive_ike(datagram),
        [1, packet @ ..] => group.receive_esp(packet),
        [_, frame @ ..] => group.send_frame(frame),
        [] => {}
    });
}

pub(crate) fn member_seeds() -> Vec<Vec<u8>> {
    // TUN frames with a virtio header: UDP, and TCP with segmentation offload.
    let frames = [
        "00000000000000000000 4500002400004000401100000a0100020a010102 1388138900100000 0000000000000001",
        "01012800080014001000 4500003800004000400600000a0100020a010102 13881389000000010000000150100100 00000000 00000000000000010000000000000002",
    ];
    let frames =
        frames.map(|it| with_selector(2, &hex::decode(it.replace(' ', "")).expect("hexadecimal")));
    let received = GROUP.with_borrow(RunningGroup::datagrams_to_members);
    received
        .iter()
        .flat_map(|it| [with_selector(0, it), with_selector(1, it)])
        .chain(frames)
        .collect()
}

pub(crate) fn raft(input: &[u8]) {
    match input {
        [0, frame @ ..] => {
            if let Some(encoded) = reencode_frame(frame) {
                assert_eq!(reencode_frame(&encoded), Some(encoded));
            }
        }
        [1, snapshot @ ..] => drop(State::decode(snapshot)),
        // A command that panics when it is applied would crash every key server.
        [index, command @ ..] => {
            if let Ok(command) = Command::decode(command) {
                let mut state =
                    GROUP.with_borrow(|group| group.state_before(usize::from(index - 2)));
                state.apply(&command);
                assert!(
                    State::decode(&state.encode().expect("encodable"))
                        .is_ok_and(|decoded| decoded == state)
                );
            }
        }
        [] => {}
    }
}

pub(crate) fn raft_seeds() -> Vec<Vec<u8>> {
    let frames = include_str!("../../../keyserver/src/raft/transport/frames.txt").lines();
    let mut seeds: Vec<_> = frames
        .map(|line| with_selector(0, &hex::decode(line).expect("hexadecimal")[4..]))
        .collect();
    GROUP.with_borrow(|group| {
        seeds.push(with_selector(1, &group.state_before(usize::MAX).encode().expect("encodable")));
        seeds.extend((2..).zip(group.log()).map(|(index, command)| with_selector(index, command)));
    });
    seeds
}
