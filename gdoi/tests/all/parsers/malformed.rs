//! Tests that each violate one format rule. The error must report the field, its offset and the
//! value found.

use super::parse;

const POLICY: usize = 1;
const KEYS: usize = 2;
const DELETE: usize = 3;
const IDENTIFICATION: usize = 5;
const GROUP_WIDE: usize = 6;

fn octets(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    hex::decode(digits).expect("hexadecimal")
}

fn refused(parser: usize, body: &str) -> String {
    match parse(parser, &octets(body)) {
        Ok(content) => panic!("accepted: {content:?}"),
        Err(error) => error.to_string(),
    }
}

/// Returns a hex-encoded SA payload body with one nested payload.
fn sa(payload_type: &str, content: &str) -> String {
    let length = octets(content).len() + 4;
    format!("00000002 00000000 00{payload_type} 0000 0000{length:04x} {content}")
}

const ENDS: &str = "01 0350 04 c0000201 01 0350 04 efc00101";
const SPI: &str = "00112233445566778899aabbccddeeff 00000000";
const NETS: &str = "04 0000 08 0a010000 ffff0000 04 0000 08 0a020000 ffff0000";

fn kek(attributes: &str) -> String {
    sa("0f", &format!("11 {ENDS} {SPI} {attributes}"))
}

fn tek(attributes: &str) -> String {
    sa("10", &format!("01 00 {NETS} 14 00001000 {attributes}"))
}

#[test]
fn a_policy_that_we_cannot_follow_is_refused_by_name() {
    let good = "80020003 80030100 00040004 00000e10 80050003 80060001";
    assert!(parse(POLICY, &octets(&kek(good))).is_ok());
    for (what, from, to) in [
        ("KEK algorithm", "80020003", "80020002"),
        ("KEK algorithm at offset 57: missing", "80020003", ""),
        ("KEK key length", "80030100", "800300c0"),
        ("KEK lifetime", "00040004 00000e10", ""),
        ("hash of rekey signatures", "80050003", "80050001"),
        ("algorithm of rekey signatures", "80060001", "80060004"),
        ("acknowledgement of rekeys", "80060001", "80060001 80090003"),
        (
            "attribute 100 with value 5",
            "80060001",
            "80060001 80640005",
        ),
    ] {
        let error = refused(POLICY, &kek(&good.replace(from, to)));
        assert!(error.contains(what), "{what}: {error}");
    }
    let good = "80010001 80020e10 80040001 80060100";
    assert!(parse(POLICY, &octets(&tek(good))).is_ok());
    for (what, from, to) in [
        ("lifetime in seconds", "80010001 ", ""),
        ("life type", "80010001", "80010003"),
        ("lifetime in seconds", "80010001", "80010002"),
        ("encapsulation mode", "80040001", ""),
        ("encapsulation mode", "80040001", "80040003"),
        ("ESP key length", "80060100", "800600c0"),
        ("ESP transform", "80060100", "80060100 80050005"),
        (
            "attribute 200 with value 258",
            "80060100",
            "80060100 00c80002 0102",
        ),
    ] {
        let error = refused(POLICY, &tek(&good.replace(from, to)));
        assert!(error.contains(what), "{what}: {error}");
    }
    let error = refused(GROUP_WIDE, "80630001");
    assert!(error.contains("GAP") && error.contains("99"), "{error}");
}

#[test]
fn private_attributes_of_a_kek_are_passed_over_and_named() {
    let body = kek("80020003 80030100 8004ffff 80050003 80060001 80c80001 01000003 010203");
    let super::Content::Policy(policy) = parse(POLICY, &octets(&body)).expect("a policy") else {
        panic!("not a policy")
    };
    let kek = policy.kek.expect("a KEK");
    assert_eq!(kek.ignored, [200, 256]);
    assert_eq!(kek.lifetime_seconds, 0xffff);
}

#[test]
fn structures_must_have_the_lengths_and_numbers_of_their_type() {
    for (what, parser, body) in [
        ("DOI and situation", POLICY, "00000001 00000001 0000 0000"),
        ("SA KEK or SA TEK", POLICY, "00000002 00000000 0000 0000"),
        (
            "payload type",
            POLICY,
            "00000002 00000000 000d 0000 00000004",
        ),
        (
            "source of the traffic",
            POLICY,
            &sa("10", "01 00 01 0000 08 0a010000 ffff0000"),
        ),
        (
            "source of the traffic",
            POLICY,
            &sa("10", "01 00 04 0000 08 0a010000 ff00ff00"),
        ),
        (
            "source of the traffic",
            POLICY,
            &sa("10", "01 00 07 0000 08 0a020000 0a010000"),
        ),
        ("protocol-ID", POLICY, &sa("10", "02 00")),
        ("deleted SPI", DELETE, "00000002 01 04 0002 00000001"),
        ("delete protocol", DELETE, "00000002 00 04 0001 00000001"),
        ("identification", IDENTIFICATION, "01000000 c00002"),
        ("type of a key packet", KEYS, "ffff 0000"),
        ("type of a key packet", KEYS, "0001 0000 0100 0007 02 0001"),
        ("type of a key packet", KEYS, "0001 0000 0300 0005 00"),
        (
            "encryption key of a TEK",
            KEYS,
            "0001 0000 0100 0009 04 00000100",
        ),
        (
            "attribute of a key packet",
            KEYS,
            "0001 0000 0100 000d 04 00000100 00030000",
        ),
        (
            "bits of a Sender-ID",
            KEYS,
            "0001 0000 0400 0009 00 80010021",
        ),
        (
            "Sender-ID",
            KEYS,
            "0001 0000 0400 000d 00 80010008 80020100",
        ),
        ("KD", KEYS, "0000 0000 00"),
    ] {
        let error = refused(parser, body);
        assert!(error.contains(what), "{what}: {error}");
    }
}

#[test]
fn keys_never_stand_in_an_error() {
    let error = refused(KEYS, "0001 0000 0100 0011 04 00000100 00030004 deadbeef");
    for value in ["deadbeef", "3735928559"] {
        assert!(!error.contains(value), "{error}");
    }
}
