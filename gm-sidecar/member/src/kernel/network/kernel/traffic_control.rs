//! The tc filter that moves decrypted packets from the TUN device to a pod's interface.

use libc::{EEXIST, EINVAL, ENODEV, ENOENT};
use rtnetlink::packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMirror, TcActionMirrorOption, TcActionOption,
    TcActionType, TcFilterU32Option, TcHandle, TcMirror, TcMirrorActionType, TcU32Key,
    TcU32Selector, TcU32SelectorFlags,
};

use super::{RtnetlinkClient, check_netlink_result};
use crate::kernel::network::NetworkError;

const INGRESS_QDISC: u32 = 0xffff_0000;

impl RtnetlinkClient {
    /// Does what `tc filter add dev FROM ingress u32 match u32 0 0 action mirred ingress redirect
    /// dev TO` does, unless the filter exists.
    pub(in crate::kernel::network) async fn add_ingress_redirect(
        &self,
        from: u32,
        to: u32,
    ) -> Result<(), NetworkError> {
        let action = || format!("redirect packets from device {from} to device {to}");
        let qdisc = self.handle.qdisc().add(from.cast_signed()).ingress();
        check_netlink_result(qdisc.execute().await, &[EEXIST], action)?;
        let existing = self.handle.traffic_filter(from.cast_signed()).get().ingress();
        if !super::collect_netlink_dump(existing.execute(), "show tc filters").await?.is_empty() {
            return Ok(());
        }
        let mut everything = TcU32Selector::default();
        everything.flags = TcU32SelectorFlags::Terminal;
        (everything.nkeys, everything.keys) = (1, vec![TcU32Key::default()]);
        let mut mirror = TcMirror::default();
        mirror.generic.action = TcActionType::Stolen;
        (mirror.eaction, mirror.ifindex) = (TcMirrorActionType::IngressRedir, to);
        let mut redirect = TcAction::default();
        redirect.attributes = vec![
            TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
            TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Parms(
                mirror,
            ))]),
        ];
        let filter = self
            .handle
            .traffic_filter(from.cast_signed())
            .add()
            .parent(INGRESS_QDISC)
            .protocol((libc::ETH_P_ALL as u16).to_be())
            .u32(&[
                TcFilterU32Option::Selector(everything),
                TcFilterU32Option::Action(vec![redirect]),
            ]);
        check_netlink_result(async { filter?.execute().await }.await, &[], action)
    }

    /// The qdisc stays, because the device would drop packets while it is removed.
    pub(in crate::kernel::network) async fn remove_ingress_redirect(
        &self,
        from: u32,
    ) -> Result<(), NetworkError> {
        let request = self.handle.traffic_filter(from.cast_signed()).del().parent(INGRESS_QDISC);
        check_netlink_result(request.execute().await, &[ENOENT, EINVAL, ENODEV], || {
            format!("stop redirecting packets from device {from}")
        })
    }

    pub(in crate::kernel::network) async fn has_ingress_qdisc(
        &self,
        device: u32,
    ) -> Result<bool, NetworkError> {
        let all =
            super::collect_netlink_dump(self.handle.qdisc().get().execute(), "show qdiscs").await?;
        Ok(all.iter().any(|qdisc| {
            qdisc.header.index == device.cast_signed() && qdisc.header.parent == TcHandle::INGRESS
        }))
    }
}
