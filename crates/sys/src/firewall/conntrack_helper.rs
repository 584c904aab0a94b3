//! Conntrack helpers, which track protocols such as FTP that negotiate a second connection inside
//! the first.
//!
//! A helper lets NAT recognise and translate the second connection too. It acts only on the
//! connections that a rule assigns to it, through a `ct helper` object; this file encodes both.
//!
//! Source: net/netfilter/nft_ct.c, nft_objref.c.

use std::path::Path;

use super::nft_expr::{L4Protocol, emit_named_expr_element};
use crate::netlink::attribute::AttributeWriter;

const NFT_OBJECT_CT_HELPER: u32 = 3;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_TYPE: u16 = 3;
const NFTA_OBJ_DATA: u16 = 4;
const NFTA_CT_HELPER_NAME: u16 = 1;
const NFTA_CT_HELPER_L4PROTO: u16 = 3;
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFTA_OBJREF_IMM_NAME: u16 = 2;

/// A helper, with the protocol and the well-known port of the connections that it should inspect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConntrackHelper {
    name: &'static str,
    pub transport: L4Protocol,
    pub port: u16,
}

impl ConntrackHelper {
    /// The supported helpers. The SIP helper is omitted, because it breaks phones that handle NAT
    /// themselves.
    const ALL: [Self; 2] = [
        Self { name: "ftp", transport: L4Protocol::Tcp, port: 21 },
        Self { name: "tftp", transport: L4Protocol::Udp, port: 69 },
    ];

    /// Lists the helpers whose kernel module is loaded, or all helpers on a kernel without module
    /// support. A host that needs a helper is expected to have loaded its module.
    pub fn list_helpers_with_loaded_module() -> Vec<Self> {
        let has_modules = Path::new("/proc/modules").exists();
        let is_loaded = |helper: &Self| {
            !has_modules || Path::new(&format!("/sys/module/nf_conntrack_{}", helper.name)).exists()
        };
        Self::ALL.into_iter().filter(is_loaded).collect()
    }

    /// Encodes the attributes of the nftables `ct helper` object for this helper.
    pub(super) fn encode_nft_object(self, body: &mut AttributeWriter) {
        body.put_str(NFTA_OBJ_NAME, self.name);
        body.put_be32(NFTA_OBJ_TYPE, NFT_OBJECT_CT_HELPER);
        body.put_nested(NFTA_OBJ_DATA, |data| {
            data.put_str(NFTA_CT_HELPER_NAME, self.name);
            data.put(NFTA_CT_HELPER_L4PROTO, &[self.transport as u8]);
        });
    }

    /// Encodes the rule expression that assigns a connection to this helper, like
    /// `ct helper set "ftp"`.
    pub(super) fn encode_ct_helper_set_expression(self, attrs: &mut AttributeWriter) {
        emit_named_expr_element(attrs, "objref", |data| {
            data.put_be32(NFTA_OBJREF_IMM_TYPE, NFT_OBJECT_CT_HELPER);
            data.put_str(NFTA_OBJREF_IMM_NAME, self.name);
        });
    }
}
