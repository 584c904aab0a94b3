//! Where the records are wrong, and not the host: changes that the store has lost, links without a
//! record, and addresses with two holders. Only a fabric's repair of the last kind touches a link that is in use.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Objects, Remedy, Topic, objects};
use netpipe_attach::check::Checker;
use netpipe_attach::evict;
use netpipe_attach::stray::{self, Stray};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::records::BEHIND;
use netpipe_host::tunnel;
use netpipe_registry::keys;
use netpipe_registry::record::{AddressRecord, Owner};
use netpipe_registry::rival::Disputed;
use netpipe_spec::IfName;

pub(super) fn all(ctx: &Context) -> Result<Objects> {
    if ctx.records.is_store_behind()? {
        return Ok(objects([Ok(Behind)]));
    }
    let tunnels = tunnel::unrecorded(ctx)?.into_iter();
    let mut all = objects(tunnels.map(|name| name.parse().map(StrayTunnel)));
    all.extend(objects(stray::all(ctx)?.into_iter().map(Ok)));
    // The copy has no addresses of other hosts.
    if !ctx.records.is_offline() {
        all.extend(objects(disputed(ctx)?.into_iter().map(Ok)));
        all.extend(crate::services::lost(ctx)?);
    }
    Ok(all)
}

fn disputed(ctx: &Context) -> Result<Vec<Disputed>> {
    let registry = ctx.registry()?;
    let written = ctx.records.journal_records().into_keys();
    let written = written.filter(|key| keys::parse_address(key).is_some());
    let mut all = Vec::new();
    for one in registry.disputed(&registry.attachments()?.records, written.collect())? {
        // A bridge may have got the address while its target was gone, and keeps it.
        let held = match one.holders.is_empty() {
            true => registry.holder_on(&one.network, one.ip)?,
            false => None,
        };
        if held.is_none_or(|(_, held)| held.holder.is_none()) {
            all.push(one);
        }
    }
    Ok(all)
}

/// Only a command that changes nothing meets it: any other gives the changes back first.
struct Behind;

impl Object for Behind {
    fn label(&self) -> String {
        "store".into()
    }

    fn fields(&self) -> Value {
        json!({ "store": "behind" })
    }

    fn compare(&self, _checker: &mut Checker<'_>) -> Result<Diff> {
        Ok(Diff::of(vec![BEHIND.into()]))
    }

    fn repair(&self, _ctx: &Context, _diff: &Diff) -> Result<()> {
        Err(Error::failed(BEHIND))
    }
}

const UNRECORDED: &str = "the link has netpipe's mark, but no record";

impl Object for Stray {
    fn label(&self) -> String {
        Self::label(self)
    }

    fn key(&self) -> Vec<u8> {
        json!([self.cookie, self.mark]).to_string().into()
    }

    fn fields(&self) -> Value {
        let owner = self.owner.as_ref();
        json!({
            "target": owner.map(|owner| &owner.target),
            "ifname": owner.map(|owner| &owner.ifname),
            "mark": self.mark,
        })
    }

    fn compare(&self, _checker: &mut Checker<'_>) -> Result<Diff> {
        Ok(Diff::of(vec![UNRECORDED.into()]))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        if self.cookie.is_none() && stray::remove_returned(ctx, self.link.name.parse()?)? {
            return Ok(());
        }
        let record = self.adopt(ctx)?;
        // The store may have given its addresses to others meanwhile.
        let disputed = ctx.registry()?.disputed(&[record], [].into())?;
        let words = disputed.iter().find_map(|one| {
            let words = conflict(one)?;
            Some(format!("it has a record now, but {} is in {words}", one.ip))
        });
        words.map_or(Ok(()), |words| Err(Error::conflict(words)))
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        let owner = self.owner.iter();
        owner.map(|it| Topic::Target(it.target.clone())).collect()
    }
}

struct StrayTunnel(IfName);

impl Object for StrayTunnel {
    fn label(&self) -> String {
        format!("tunnel {}", self.0)
    }

    fn fields(&self) -> Value {
        json!({ "tunnel": self.0 })
    }

    fn compare(&self, _checker: &mut Checker<'_>) -> Result<Diff> {
        Ok(Diff::of(vec![UNRECORDED.into()]))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        tunnel::adopt(ctx, &self.0)
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        Topic::links([&self.0])
    }
}

/// Whether a rival is an engine's reservation on this host. Its engine does not find it there to free it.
fn is_own_reservation(ctx: &Context, rival: &AddressRecord) -> bool {
    rival.owner.is_none() && rival.host() == Some(&ctx.host)
}

fn is_given_up(ctx: &Context, one: &Disputed) -> Result<bool> {
    let mut rivals = one.holders.iter().skip(1);
    Ok(rivals.any(|it| is_own_reservation(ctx, it))
        && !stray::is_in_use(ctx, &one.network, one.ip)?)
}

/// The words for an address with several holders; none if it has only one.
fn conflict(one: &Disputed) -> Option<String> {
    let unlisted = one.unlisted.iter().map(AddressRecord::owned_by);
    let all = one.holders.iter().cloned().chain(unlisted);
    let all: Vec<_> = all.map(|holder| holder.described()).collect();
    (all.len() > 1).then(|| format!("conflict: it belongs to {}", all.join(" and to ")))
}

/// The attachments of this host that lose the address in a fabric, each with the reason.
fn losers<'d>(ctx: &Context, one: &'d Disputed) -> Result<Vec<(&'d Owner, String)>> {
    let rivals = one.holders.iter().skip(1);
    let mut all = Vec::new();
    for owner in rivals
        .filter_map(|it| it.owner.as_ref())
        .chain(&one.unlisted)
    {
        all.extend(evict::reason(ctx, owner)?.map(|why| (owner, why)));
    }
    Ok(all)
}

impl Object for Disputed {
    fn label(&self) -> String {
        format!("address {} of {}", self.ip, self.network)
    }

    fn fields(&self) -> Value {
        let unlisted = self.unlisted.iter().map(AddressRecord::owned_by);
        let all = self.holders.iter().cloned().chain(unlisted);
        let holders = all.map(|one| json!({ "host": one.host(), "holder": one.described() }));
        let holders: Vec<_> = holders.collect();
        json!({ "network": self.network, "address": self.ip, "holders": holders })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let ctx = checker.ctx;
        if let Some(owner) = &self.unlisted {
            // A command may have been at work between the reads of the record and of the address.
            let record = ctx.registry()?.attachment(owner)?;
            let now = ctx.registry()?.disputed(record.as_slice(), [].into())?;
            if !now.contains(self) {
                return Ok(Diff::default());
            }
        }
        let lost = losers(ctx, self)?.into_iter().map(|(owner, why)| {
            let (ip, ifname, target) = (self.ip, &owner.ifname, &owner.target);
            format!(
                "conflict: `{ifname}` on `{target}` loses {ip} and is disconnected, because {why}"
            )
        });
        let lost: Vec<_> = lost.collect();
        if !lost.is_empty() {
            return Ok(Diff::of(lost));
        }
        let unlisted = self.unlisted.as_ref().map(|owner| {
            let (ifname, target) = (&owner.ifname, &owner.target);
            format!("`{ifname}` on `{target}` has it, but it is not registered")
        });
        let diff = Diff::of(conflict(self).or(unlisted).into_iter().collect());
        let is_settled = self.unlisted.is_none() && !is_given_up(ctx, self)?;
        Ok(diff.with(is_settled.then_some(Remedy::Choose)))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        let (registry, losers) = (ctx.registry()?, losers(ctx, self)?);
        if !losers.is_empty() {
            return losers.iter().try_for_each(|(it, _)| evict::run(ctx, it));
        }
        if let Some(owner) = &self.unlisted {
            let _lock = ctx.lock_target(&owner.target)?;
            if let Some(record) = registry.attachment(owner)? {
                registry.claim_addresses(&record)?;
            }
        } else if is_given_up(ctx, self)? {
            return registry.change_holders(&keys::address(&self.network, self.ip), |all| {
                let rivals = all.split_off(all.len().min(1)).into_iter();
                all.extend(rivals.filter(|it| !is_own_reservation(ctx, it)));
            });
        }
        conflict(self).map_or(Ok(()), |words| Err(Error::conflict(words)))
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let listed = self.holders.iter().filter_map(|one| one.owner.as_ref());
        let own = listed
            .chain(&self.unlisted)
            .filter(|it| it.host == ctx.host);
        own.map(|it| Topic::Target(it.target.clone())).collect()
    }
}
