//! The elements of sets with timeouts: those that netpipe adds, and those that rules add and count.

use std::time::Duration;

use super::patch::{OpenTable, packets};
use super::set::{Element, Set, Value};
use super::table::{Changes, Layer};
use super::uapi::*;
use crate::netlink::KernelResult;
use crate::netlink::attribute::{Attributes, Writer};

/// An element gets this much more time than was asked for, so that it is renewed at most so often.
const SPARE: Duration = Duration::from_secs(60);

/// An element that a rule has added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counted {
    pub key: Vec<Value>,
    pub packets: u64,
    /// The time until it expires.
    pub left: Duration,
}

fn left(element: Attributes<'_>) -> Option<Duration> {
    element
        .be64(NFTA_SET_ELEM_EXPIRATION)
        .map(Duration::from_millis)
}

pub fn read(table: &mut OpenTable, set: &Set) -> KernelResult<Vec<Counted>> {
    let name = table.name;
    let named = |body: &mut Writer| {
        body.string(NFTA_TABLE, name);
        body.string(NFTA_SET_NAME, &set.name);
    };
    let counted = |element: Attributes<'_>| {
        Some(Counted {
            key: set.read_element(element)?.key,
            packets: packets(element.inside(NFTA_SET_ELEM_EXPR)?)?,
            left: left(element)?,
        })
    };
    let parts = table
        .nf
        .dump(NFT_MSG_GETSETELEM, NFPROTO_INET, named, |_, part| {
            let list = part.inside(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            Some(Vec::from_iter(
                list.filter_map(|(_, it)| counted(Attributes(it))),
            ))
        })?;
    let mut all = Vec::from_iter(parts.into_iter().flatten());
    // A set that grows during the dump may show an element twice.
    all.sort_by(|one, other| one.key.cmp(&other.key));
    all.dedup_by(|one, other| one.key == other.key);
    Ok(all)
}

/// Keeps `new` for at least `time` from now, and deletes `gone`, in one batch.
///
/// Linux 6.1 leaves the timeout of an existing element as it is, so that element is deleted and added again. It may
/// expire at any moment, and the kernel refuses to delete a missing one, so each deletion follows an addition.
pub fn renew(
    mut table: OpenTable,
    (new, gone): (&[Element], &[Element]),
    time: Duration,
) -> KernelResult<()> {
    let changes = Changes(Layer::Inet, table.name);
    let add = |element: &Element| changes.new_timed_element(element, time + SPARE);
    let deletion = |element: &Element| {
        let deleted = changes.delete_elements(std::slice::from_ref(element));
        std::iter::once(add(element)).chain(deleted)
    };
    let (mut batch, mut deletes) = (Vec::new(), false);
    for element in gone.iter().chain(new) {
        let is_wanted = new.contains(element);
        let left = table.element(&element.set, &element.key, left)?;
        if is_wanted && left.is_some_and(|left| left >= time) {
            continue;
        }
        if left.is_some() {
            batch.extend(deletion(element));
            deletes = true;
        }
        batch.extend(is_wanted.then(|| add(element)));
    }
    if batch.is_empty() {
        return Ok(());
    }
    let done = table.nf.batch(0, batch.into_iter());
    if deletes {
        table.nf.close_later();
    }
    done
}
