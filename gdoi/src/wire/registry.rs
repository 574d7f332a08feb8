//! Protocol numbers of ISAKMP, IKEv1 and GDOI. They are newtypes rather than enums, so unknown
//! values can be represented.

use gikev2::registry;

registry! {
    /// Exchange type of the header (RFC 2408 §3.1, RFC 6407 §3 and §4, RFC 8263 §3).
    ExchangeType(u8) {
        MAIN_MODE = 2, "main mode";
        AGGRESSIVE_MODE = 4, "aggressive mode";
        INFORMATIONAL = 5, "Informational";
        GROUPKEY_PULL = 32, "GROUPKEY-PULL";
        GROUPKEY_PUSH = 33, "GROUPKEY-PUSH";
        GROUPKEY_PUSH_ACK = 35, "GROUPKEY-PUSH-ACK";
    }
}

registry! {
    /// Payload type (RFC 2408 §3.1, RFC 3947 §3.2, RFC 6407 §5).
    PayloadType(u8) {
        NONE = 0, "no next payload";
        SECURITY_ASSOCIATION = 1, "SA";
        PROPOSAL = 2, "P";
        TRANSFORM = 3, "T";
        KEY_EXCHANGE = 4, "KE";
        IDENTIFICATION = 5, "ID";
        CERTIFICATE = 6, "CERT";
        CERTIFICATE_REQUEST = 7, "CR";
        HASH = 8, "HASH";
        SIGNATURE = 9, "SIG";
        NONCE = 10, "Nonce";
        NOTIFICATION = 11, "N";
        DELETE = 12, "D";
        VENDOR_ID = 13, "Vendor ID";
        KEK_POLICY = 15, "SA KEK";
        TEK_POLICY = 16, "SA TEK";
        KEY_DOWNLOAD = 17, "KD";
        SEQUENCE_NUMBER = 18, "SEQ";
        NAT_DISCOVERY = 20, "NAT-D";
        GROUP_ASSOCIATED_POLICY = 22, "GAP";
    }
}

registry! {
    /// Type of a notification (RFC 2408 §3.14.1, RFC 2407 §4.6.3, RFC 3706 §6).
    NotifyType(u16) {
        NO_PROPOSAL_CHOSEN = 14, "NO-PROPOSAL-CHOSEN";
        INVALID_ID_INFORMATION = 18, "INVALID-ID-INFORMATION";
        INVALID_HASH_INFORMATION = 23, "INVALID-HASH-INFORMATION";
        AUTHENTICATION_FAILED = 24, "AUTHENTICATION-FAILED";
        INITIAL_CONTACT = 24578, "INITIAL-CONTACT";
        ARE_YOU_THERE = 36136, "R-U-THERE";
        I_AM_HERE = 36137, "R-U-THERE-ACK";
    }
}
