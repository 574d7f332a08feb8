//! GSA_INBAND_REKEY processing (RFC 9838 §2.4.2). A rekey is accepted only if the whole message is
//! valid and all its keys can be decrypted.

use crate::exchange::delivery::{InbandRekey, merge_delete_payloads};
use crate::exchange::key_download;
use crate::exchange::key_schedule::KeySchedule;
use crate::exchange::payloads::Payloads;
use crate::exchange::policy::{self, GsaExchangeKind, PolicyOrKeyError};

use super::registration::unwrap_rekey_sa_key;

/// Validates the payloads of a GSA_INBAND_REKEY and unwraps its keys.
pub(super) fn parse_rekey(
    schedule: &KeySchedule,
    message_id: u32,
    request: Payloads,
) -> Result<InbandRekey, PolicyOrKeyError> {
    if request.authentication.is_some() {
        return Err("unexpected AUTH payload in GSA_INBAND_REKEY");
    }
    let (deletes, deleted_rekey_sas) = merge_delete_payloads(&request.deletes);
    let mut rekey = InbandRekey {
        message_id,
        gsa: None,
        rekey: None,
        data: Vec::new(),
        deletes,
        deleted_rekey_sas,
        notifies: request.notifies,
    };
    let (gsa, keys) = match (request.policy, request.key_download) {
        (Some(gsa), Some(keys)) => (gsa, keys),
        (None, None) if !request.deletes.is_empty() => return Ok(rekey),
        (None, None) => return Err("the rekey has neither a GSA nor a Delete payload"),
        _ => return Err("the rekey is missing its GSA payload or its KD payload"),
    };
    policy::validate_gsa(&gsa, &rekey.notifies, GsaExchangeKind::InbandRekey)?;
    if keys.member_key_bag().is_some() {
        return Err("WRAP_KEY, AUTH_KEY and GM_SENDER_ID are not allowed in GSA_INBAND_REKEY");
    }
    let default_key =
        schedule.derive_key_wrap_key().map_err(|_| "failed to derive the key wrap key")?;
    rekey.data = key_download::unwrap_data_keys(&gsa, &keys, &default_key)?;
    rekey.rekey = unwrap_rekey_sa_key(&gsa, &keys, &default_key)?.0;
    rekey.gsa = Some(gsa);
    Ok(rekey)
}
