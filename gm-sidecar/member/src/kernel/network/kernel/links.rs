//! Queries and configures network interfaces over rtnetlink.

use std::net::IpAddr;

use futures::StreamExt;
use libc::{ENODEV, ENOENT};
use rtnetlink::LinkUnspec;
use rtnetlink::packet_core::{DefaultNla, Emitable, NLA_F_NESTED};
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressScope};
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecUnspec, InfoKind, LinkAttribute, LinkFlags, LinkLayerType, LinkMessage,
};

use super::{
    RtnetlinkClient, check_netlink_result, collect_netlink_dump, extract_errno, to_network_error,
};
use crate::kernel::network::NetworkError;
use crate::kernel::network::link_attributes::{link_kind, link_name};

/// Attribute IDs for per-device IPv4 sysctls (`linux/if_link.h`, `linux/ip.h`).
const IFLA_INET_CONF: u16 = 1;
const DEVCONF_RP_FILTER: u16 = 8;

impl RtnetlinkClient {
    pub(in crate::kernel::network) async fn interface_index(
        &self,
        interface: &str,
    ) -> Result<u32, NetworkError> {
        Ok(self.link_by_name(interface).await?.header.index)
    }

    pub(in crate::kernel::network) async fn interface_indices(
        &self,
        interfaces: &[String],
    ) -> Result<Vec<u32>, NetworkError> {
        let mut indices = Vec::new();
        for interface in interfaces {
            indices.push(self.interface_index(interface).await?);
        }
        Ok(indices)
    }

    pub(in crate::kernel::network) async fn interface_mtu(
        &self,
        interface: &str,
    ) -> Result<u32, NetworkError> {
        let link = self.link_by_name(interface).await?;
        let mtu = link.attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::Mtu(mtu) => Some(*mtu),
            _ => None,
        });
        Ok(mtu.unwrap_or(1500))
    }

    pub(in crate::kernel::network) async fn gso_max_size(
        &self,
        interface: &str,
    ) -> Result<Option<u32>, NetworkError> {
        let link = self.link_by_name(interface).await?;
        Ok(link.attributes.iter().find_map(|it| match it {
            LinkAttribute::GsoMaxSize(bytes) => Some(*bytes),
            _ => None,
        }))
    }

    /// Returns whether the interface supports multicast (`IFF_MULTICAST`, netdevice(7)).
    pub(in crate::kernel::network) async fn supports_multicast(
        &self,
        interface: &str,
    ) -> Result<bool, NetworkError> {
        let flags = self.link_by_name(interface).await?.header.flags;
        Ok(flags.contains(LinkFlags::Multicast))
    }

    pub(in crate::kernel::network) async fn is_ethernet(
        &self,
        interface: &str,
    ) -> Result<bool, NetworkError> {
        let header = self.link_by_name(interface).await?.header;
        Ok(header.link_layer_type == LinkLayerType::Ether)
    }

    /// Returns whether at least two interfaces are up, not counting loopback and the TUN device.
    /// Only such a host can forward packets.
    pub(in crate::kernel::network) async fn is_multihomed(
        &self,
        tun: &str,
    ) -> Result<bool, NetworkError> {
        let links = self.list_links().await?;
        let is_external = |link: &&LinkMessage| {
            let flags = link.header.flags;
            flags.contains(LinkFlags::Up)
                && !flags.contains(LinkFlags::Loopback)
                && link_name(link) != Some(tun)
        };
        Ok(links.iter().filter(is_external).nth(1).is_some())
    }

    pub(in crate::kernel::network) async fn list_links(
        &self,
    ) -> Result<Vec<LinkMessage>, NetworkError> {
        collect_netlink_dump(self.handle.link().get().execute(), "show interfaces").await
    }

    async fn link_by_name(&self, interface: &str) -> Result<LinkMessage, NetworkError> {
        let request = self.handle.link().get().match_name(interface.to_owned());
        let mut links = std::pin::pin!(request.execute());
        match links.next().await {
            Some(Ok(link)) => Ok(link),
            Some(Err(error)) if extract_errno(&error) != Some(ENODEV) => {
                Err(to_network_error(format!("show interface {interface}"), &error))
            }
            Some(Err(_)) | None => Err(NetworkError::NoInterface(interface.to_owned())),
        }
    }

    /// Brings the device up, which the kernel requires before routes can use it. Returns `false` if
    /// the device no longer exists.
    pub(in crate::kernel::network) async fn bring_up(
        &self,
        device: u32,
    ) -> Result<bool, NetworkError> {
        let message = LinkUnspec::new_with_index(device).up().build();
        let result = self.handle.link().set(message).execute().await;
        if let Err(error) = &result
            && extract_errno(error) == Some(ENODEV)
        {
            return Ok(false);
        }
        check_netlink_result(result, &[], || format!("bring up device {device}")).map(|()| true)
    }

    /// Sets the device's maximum GSO size, in bytes.
    pub(in crate::kernel::network) async fn set_gso_max_size(
        &self,
        device: u32,
        bytes: u32,
    ) -> Result<(), NetworkError> {
        let mut message = LinkUnspec::new_with_index(device).build();
        message.attributes.push(LinkAttribute::GsoMaxSize(bytes));
        let result = self.handle.link().set(message).execute().await;
        check_netlink_result(result, &[], || {
            format!("limit segmentation offload of device {device}")
        })
    }

    /// Sets the IPv4 reverse-path filter mode (`rp_filter`) of `device`.
    ///
    /// Uses netlink, which works even if `/proc/sys` is read-only.
    pub(in crate::kernel::network) async fn set_rp_filter(
        &self,
        device: u32,
        value: i32,
    ) -> Result<(), NetworkError> {
        let setting = DefaultNla::new(DEVCONF_RP_FILTER, value.to_ne_bytes().to_vec());
        let mut nested = vec![0; setting.buffer_len()];
        setting.emit(&mut nested);
        let settings = AfSpecInet::Other(DefaultNla::new(IFLA_INET_CONF | NLA_F_NESTED, nested));
        let mut message = LinkUnspec::new_with_index(device).build();
        let af_spec = LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![settings])]);
        message.attributes.push(af_spec);
        let result = self.handle.link().set(message).execute().await;
        check_netlink_result(result, &[], || {
            format!("relax the reverse-path check of device {device}")
        })
    }

    /// Adds an address to the device without creating a route. Does nothing if the address already
    /// exists.
    pub(in crate::kernel::network) async fn add_host_address(
        &self,
        device: u32,
        address: IpAddr,
    ) -> Result<(), NetworkError> {
        let result = self.host_address_request(device, address).execute().await;
        check_netlink_result(result, &[libc::EEXIST], || {
            format!("add {address} to device {device}")
        })
    }

    pub(in crate::kernel::network) async fn delete_host_address(
        &self,
        device: u32,
        address: IpAddr,
    ) -> Result<(), NetworkError> {
        let message = self.host_address_request(device, address).message_mut().clone();
        let result = self.handle.address().del(message).execute().await;
        check_netlink_result(result, &[libc::EADDRNOTAVAIL], || {
            format!("delete {address} from device {device}")
        })
    }

    fn host_address_request(&self, device: u32, address: IpAddr) -> rtnetlink::AddressAddRequest {
        let mut request =
            self.handle.address().add(device, address, ipnet::IpNet::from(address).prefix_len());
        let message = request.message_mut();
        message.header.scope = AddressScope::Host;
        message.attributes.retain(|it| !matches!(it, AddressAttribute::Broadcast(_)));
        message.attributes.push(AddressAttribute::Flags(AddressFlags::Noprefixroute));
        request
    }

    /// Deletes the device `name` if it exists and is a TUN device.
    pub(in crate::kernel::network) async fn delete_tun(
        &self,
        name: &str,
    ) -> Result<(), NetworkError> {
        let link = match self.link_by_name(name).await {
            Ok(link) => link,
            Err(NetworkError::NoInterface(_)) => return Ok(()),
            Err(error) => return Err(error),
        };
        if link_kind(&link) != Some(&InfoKind::Tun) {
            return Ok(());
        }
        let deleted = self.handle.link().del(link.header.index).execute().await;
        check_netlink_result(deleted, &[ENODEV, ENOENT], || format!("delete device {name}"))
    }
}
