//! Tests that each violate one format rule. The error must report the field, its offset and the
//! value found.

use super::parse;

const POLICY: usize = 1;
const KEYS: usize = 2;
const DELETE: usize = 3;
const IDENTIFICATION: usize = 5;
const GROUP_WIDE: usize = 6;

fn decode_hex(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    hex::decode(digits).expect("hexadecimal")
}

fn parse_error(parser: usize, body: &str) -> String {
    match parse(parser, &decode_hex(body)) {
        Ok(content) => panic!("accepted: {content:?}"),
        Err(error) => error.to_string(),
    }
}

/// Returns a hex-encoded SA payload body with one nested payload.
fn sa(payload_type: &str, content: &str) -> String {
    let length = decode_hex(content).len() + 4;
    format!("00000002 00000000 00{payload_type} 0000 0000{length:04x} {content}")
}

const KEK_ENDPOINTS: &str = "01 0350 04 c0000201 01 0350 04 efc00101";
const SPI: &str = "00112233445566778899aabbccddeeff 00000000";
const TEK_SUBNETS: &str = "04 0000 08 0a010000 ffff0000 04 0000 08 0a020000 ffff0000";

fn kek(attributes: &str) -> String {
    sa("0f", &format!("11 {KEK_ENDPOINTS} {SPI} {attributes}"))
}

fn tek(attributes: &str) -> String {
    sa("10", &format!("01 00 {TEK_SUBNETS} 14 00001000 {attributes}"))
}

#[test]
fn unsupported_policy_error_names_the_field() {
    let valid = "80020003 80030100 00040004 00000e10 80050003 80060001";
    assert!(parse(POLICY, &decode_hex(&kek(valid))).is_ok());
    for (expected, from, to) in [
        ("KEK algorithm", "80020003", "80020002"),
        ("KEK algorithm at offset 57: missing", "80020003", ""),
        ("KEK key length", "80030100", "800300c0"),
        ("KEK lifetime", "00040004 00000e10", ""),
        ("hash of rekey signatures", "80050003", "80050001"),
        ("algorithm of rekey signatures", "80060001", "80060004"),
        ("acknowledgement of rekeys", "80060001", "80060001 80090003"),
        ("attribute 100 with value 5", "80060001", "80060001 80640005"),
    ] {
        let error = parse_error(POLICY, &kek(&valid.replace(from, to)));
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let valid = "80010001 80020e10 80040001 80060100";
    assert!(parse(POLICY, &decode_hex(&tek(valid))).is_ok());
    for (expected, from, to) in [
        ("lifetime in seconds", "80010001 ", ""),
        ("life type", "80010001", "80010003"),
        ("lifetime in seconds", "80010001", "80010002"),
        ("encapsulation mode", "80040001", ""),
        ("encapsulation mode", "80040001", "80040003"),
        ("ESP key length", "80060100", "800600c0"),
        ("ESP transform", "80060100", "80060100 80050005"),
        ("attribute 200 with value 258", "80060100", "80060100 00c80002 0102"),
    ] {
        let error = parse_error(POLICY, &tek(&valid.replace(from, to)));
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let error = parse_error(GROUP_WIDE, "80630001");
    assert!(error.contains("GAP") && error.contains("99"), "{error}");
}

#[test]
fn private_kek_attributes_are_ignored_and_recorded() {
    let body = kek("80020003 80030100 8004ffff 80050003 80060001 80c80001 01000003 010203");
    let super::AnyPayload::Policy(policy) = parse(POLICY, &decode_hex(&body)).expect("a policy")
    else {
        panic!("not a policy")
    };
    let kek = policy.kek.expect("a KEK");
    assert_eq!(kek.ignored_attributes, [200, 256]);
    assert_eq!(kek.lifetime_seconds, 0xffff);
}

#[test]
fn rejects_invalid_lengths_and_types() {
    for (expected, parser, body) in [
        ("DOI and situation", POLICY, "00000001 00000001 0000 0000"),
        ("SA KEK or SA TEK", POLICY, "00000002 00000000 0000 0000"),
        ("payload type", POLICY, "00000002 00000000 000d 0000 00000004"),
        ("source of the traffic", POLICY, &sa("10", "01 00 01 0000 08 0a010000 ffff0000")),
        ("source of the traffic", POLICY, &sa("10", "01 00 04 0000 08 0a010000 ff00ff00")),
        ("source of the traffic", POLICY, &sa("10", "01 00 07 0000 08 0a020000 0a010000")),
        ("protocol-ID", POLICY, &sa("10", "02 00")),
        ("deleted SPI", DELETE, "00000002 01 04 0002 00000001"),
        ("delete protocol", DELETE, "00000002 00 04 0001 00000001"),
        ("identification", IDENTIFICATION, "01000000 c00002"),
        ("type of a key packet", KEYS, "ffff 0000"),
        ("type of a key packet", KEYS, "0001 0000 0100 0007 02 0001"),
        ("type of a key packet", KEYS, "0001 0000 0300 0005 00"),
        ("encryption key of a TEK", KEYS, "0001 0000 0100 0009 04 00000100"),
        ("attribute of a key packet", KEYS, "0001 0000 0100 000d 04 00000100 00030000"),
        ("bits of a Sender-ID", KEYS, "0001 0000 0400 0009 00 80010021"),
        ("Sender-ID", KEYS, "0001 0000 0400 000d 00 80010008 80020100"),
        ("KD", KEYS, "0000 0000 00"),
    ] {
        let error = parse_error(parser, body);
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn errors_do_not_leak_keys() {
    let error = parse_error(KEYS, "0001 0000 0100 0011 04 00000100 00030004 deadbeef");
    for value in ["deadbeef", "3735928559"] {
        assert!(!error.contains(value), "{error}");
    }
}
