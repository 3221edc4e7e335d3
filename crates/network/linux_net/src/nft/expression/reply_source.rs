//! Expressions for the source of a translated connection's replies, before and after translation.

use ipnet::IpNet;

use super::{CHECKSUM_INTERNET, FIB_LINK, Family, PayloadBase, Rule, register};
use crate::route::octets;

const IPV4_CHECKSUM_OFFSET: u32 = 10;
const UPDATE_TRANSPORT_CHECKSUM: u32 = 1;

impl Rule {
    /// Matches packets that would leave through the link with this index. Zero means no route.
    pub fn routed_through(self, link: u32) -> Self {
        self.destination_route(FIB_LINK).equals(0, &link.to_ne_bytes())
    }

    /// If the client has called an address in `subnet`, makes it the packet's source. The rule must
    /// already match replies of the subnet's family.
    pub fn restore_source_in(self, subnet: IpNet) -> Self {
        let family = Family::of(subnet.addr());
        let called = |rule: Self| rule.load_called_address(family, 0);

        let matched =
            called(self).mask(0, 0, &octets(subnet.netmask())).equals(0, &octets(subnet.network()));
        called(matched).set_source(family, 0)
    }

    /// Rewrites the packet's source address, without telling conntrack.
    pub fn set_source(self, family: Family, from: u32) -> Self {
        let offset = if family == Family::V4 { 12 } else { 8 };
        self.expression("payload", |data| {
            let data = data
                .number_be(5, register(from))
                .number_be(2, PayloadBase::Network as u32)
                .number_be(3, offset)
                .number_be(4, family.bytes())
                .number_be(8, UPDATE_TRANSPORT_CHECKSUM);
            match family {
                Family::V4 => {
                    data.number_be(6, CHECKSUM_INTERNET).number_be(7, IPV4_CHECKSUM_OFFSET)
                }
                Family::V6 => data,
            }
        })
    }
}
