//! The fixed words that some options take, for completion in shells and editors.

use std::any::TypeId;

use clap::Arg;

use crate::{
    CarriedBy, IpoibMode, LinkMode, NicSubinterfaceMode, OvsDatapath, TunnelKind, VlanProtocol,
};

/// Returns the values of `arg`, if they are keywords. clap does not know them, because netpipe's own
/// parsers read them.
pub fn list_option_keywords(arg: &Arg) -> Option<Vec<&'static str>> {
    let value_type = arg.get_value_parser().type_id();
    if value_type == TypeId::of::<CarriedBy>() {
        Some(CarriedBy::ALL.map(CarriedBy::as_str).into())
    } else if value_type == TypeId::of::<LinkMode>() {
        let nic_modes = NicSubinterfaceMode::ALL.map(NicSubinterfaceMode::as_str);
        Some(nic_modes.into_iter().chain(IpoibMode::ALL.map(IpoibMode::as_str)).collect())
    } else if value_type == TypeId::of::<OvsDatapath>() {
        Some(OvsDatapath::ALL.map(OvsDatapath::as_str).into())
    } else if value_type == TypeId::of::<TunnelKind>() {
        Some(TunnelKind::ALL.map(TunnelKind::as_str).into())
    } else if value_type == TypeId::of::<VlanProtocol>() {
        Some(VlanProtocol::ALL.map(VlanProtocol::as_str).into())
    } else {
        None
    }
}
