//! Resolves a name as the source's DNS would, to every address that a client may get.

use std::net::{IpAddr, ToSocketAddrs as _};

use super::end::End;
use super::walls::has;
use super::wiring::Wiring;
use super::{Stop, lists, resolver};
use netpipe_base::{Error, Result};
use netpipe_dns::{Directory, Named};
use netpipe_registry::note::Note;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Target, listed, shown};

/// An address of a name, with the attachment that has it.
pub(super) type Answer = (IpAddr, AttachmentRecord);

/// The answers of the source's tenants, from all hosts.
pub(super) fn in_tenants(wiring: &Wiring<'_>, name: &str, from: &End) -> Result<Vec<Answer>> {
    let found = named_in_tenants(wiring, name, from)?;
    with_records(wiring, found.iter().collect(), from)
}

/// The addresses of those answers, which may also be a service's.
pub(super) fn addresses(wiring: &Wiring<'_>, name: &str, from: &End) -> Result<Vec<IpAddr>> {
    let found = named_in_tenants(wiring, name, from)?;
    Ok(usable(found.iter().map(|one| one.address).collect(), from))
}

fn named_in_tenants(wiring: &Wiring<'_>, name: &str, from: &End) -> Result<Vec<Named>> {
    let own = wiring.records_of(from).filter(|own| own.tenant.is_some());
    let own: Vec<_> = own.collect();
    if own.is_empty() {
        return Ok(Vec::new());
    }
    let (all, mut found) = (Directory::read(wiring.ctx)?, Vec::new());
    for record in own {
        let near = record.own_addresses().first().map(|it| it.ip().into());
        let names = all.of(record.tenant.as_ref());
        let more = names.and_then(|names| names.find(name, near));
        found.extend(more.into_iter().flatten().cloned());
    }
    Ok(found)
}

/// The answers among the networks without a tenant.
pub(super) fn in_plain(wiring: &Wiring<'_>, name: &str, from: &End) -> Result<Vec<Answer>> {
    let all = Directory::read(wiring.ctx)?;
    let mut own = wiring.records_of(from).filter(|own| own.tenant.is_none());
    let near = own.find_map(|own| own.own_addresses().first().copied());
    let found = all.of(None).and_then(|names| names.find(name, near));
    with_records(wiring, found.unwrap_or_default(), from)
}

fn with_records(wiring: &Wiring<'_>, mut found: Vec<&Named>, from: &End) -> Result<Vec<Answer>> {
    if found.is_empty() {
        return Ok(Vec::new());
    }
    let addresses = usable(found.iter().map(|one| one.address).collect(), from);
    found.retain(|one| addresses.contains(&one.address));
    found.sort_by_key(|one| (one.address, &one.tenant, &one.host));
    found.dedup_by_key(|one| (one.address, one.tenant.clone(), one.host.clone()));
    let records = wiring.ctx.registry()?.everything()?.attachments.records;
    let ends = records.into_iter().flat_map(|it| [it.far(), Some(it)]);
    let ends: Vec<_> = ends.flatten().collect();
    let answer = |one: &Named| {
        let is_its = |it: &&AttachmentRecord| {
            it.owner.host == one.host && it.tenant == one.tenant && has(it, one.address)
        };
        Some((one.address, ends.iter().find(is_its)?.clone()))
    };
    Ok(found.into_iter().filter_map(answer).collect())
}

/// The addresses of a name with a dot: from the agent if the source's list `out` has the name, or else from the host's
/// resolver.
pub(super) fn outside(wiring: &Wiring<'_>, name: &str, from: &End) -> Vec<IpAddr> {
    let listed = lists::resolved(wiring, name, from);
    if !listed.is_empty() {
        return usable(listed, from);
    }
    let found = name.contains('.').then(|| (name, 0).to_socket_addrs());
    let found = found.and_then(std::io::Result::ok).into_iter().flatten();
    usable(found.map(|one| one.ip()).collect(), from)
}

/// The reason why the source's own lookup of a name fails, although the records or this host have addresses for it.
pub(super) fn unresolved(wiring: &Wiring<'_>, target: &Target, from: &End) -> Result<Option<Stop>> {
    let (Target::Container(name), Some(conf)) = (target, resolver::file(from, "resolv.conf"))
    else {
        return Ok(None);
    };
    let (mut expected, servers) = (addresses(wiring, name, from)?, resolver::servers(&conf));
    if expected.is_empty() && conf.listed.is_some() {
        expected.extend(in_plain(wiring, name, from)?.into_iter().map(|(ip, _)| ip));
    }
    let is_wrong =
        |all: &[IpAddr]| !expected.is_empty() && !all.iter().any(|ip| expected.contains(ip));
    let stop = |why: String, hint: String| {
        let stop = Stop::new(
            &from.name,
            format!("it cannot resolve `{}`: {why}", shown(name)),
            hint,
        );
        stop.proven("packets to the address itself pass")
    };
    let hosts = resolver::file(from, "hosts").map(|it| it.engines);
    let fixed = resolver::in_hosts(&hosts.unwrap_or_default(), name);
    if !fixed.is_empty() {
        let why = format!("its /etc/hosts has the address {}", listed(&fixed));
        let hint = "remove the name from its `extra_hosts` or `--add-host`";
        return Ok(is_wrong(&fixed).then(|| stop(why, hint.into())));
    }
    let is_outside = || {
        name.contains('.')
            && !name.contains('@')
            && wiring.ctx.place(target, None).is_err()
            && in_plain(wiring, name, from).is_ok_and(|it| it.is_empty())
    };
    if servers.is_empty() || expected.is_empty() && !is_outside() {
        return Ok(None);
    }
    let (name, asked) = (name.as_str(), listed(&servers));
    let mut found = resolver::resolve(from, &servers, name);
    for domain in netpipe_exec::dns::resolver::domains(&conf.engines) {
        if found.as_ref().is_some_and(Vec::is_empty) {
            found = resolver::resolve(from, &servers, &format!("{name}.{domain}"));
        }
    }
    let why = match found {
        None => format!("its DNS server {asked} fails, or does not answer"),
        Some(all) if all.is_empty() => {
            format!("its DNS server {asked} has no address for that name")
        }
        Some(all) if is_wrong(&all) => {
            format!("its DNS server {asked} answers with {}", listed(&all))
        }
        Some(_) => return Ok(None),
    };
    let hint = match netpipe_context::agent::process(&wiring.ctx.state_dir) {
        None => {
            "start the agent, which starts the DNS server: systemctl start netpipe-agent".into()
        }
        Some(_) => format!(
            "see the firewall rules and /etc/resolv.conf in {}, this host's /etc/resolv.conf, and `netpipe status`",
            from.name
        ),
    };
    Ok(Some(stop(why, hint)))
}

/// The addresses of the families that the source has. If there is none, one other shows why the trace fails.
fn usable(mut all: Vec<IpAddr>, from: &End) -> Vec<IpAddr> {
    all.sort_unstable();
    all.dedup();
    let first = all.first().copied();
    all.retain(|ip| from.addresses().any(|own| own.ip.is_ipv4() == ip.is_ipv4()));
    all.extend(first.filter(|_| all.is_empty()));
    all
}

/// Explains a name by a stopped container in one of the source's tenants. Docker's containers have no attachment
/// while they are stopped, but the notes of their addresses name them.
pub(super) fn stopped(wiring: &Wiring<'_>, target: &Target, from: &End) -> Option<Error> {
    let (registry, asked) = (wiring.ctx.registry().ok()?, target.to_string());
    let tenants = wiring.records_of(from).filter_map(|it| it.tenant.as_ref());
    let of_tenants = tenants.flat_map(|tenant| wiring.served.of(tenant));
    let own = wiring.records_of(from).filter_map(|it| it.network.as_ref());
    let mut networks = own.chain(of_tenants.map(|network| &network.name));
    networks.find_map(|network| {
        let bare = asked.strip_suffix(&format!(".{network}")).unwrap_or(&asked);
        let taken = registry.taken(Some(network)).ok()?;
        taken.iter().find_map(|(_, _, held)| {
            let Note::Docker(host, holder) = Note::from(held.note.as_deref()?) else {
                return None;
            };
            (!holder.uses && is_called(&holder.name, bare)).then(|| {
                let (name, host) = (shown(&holder.name), shown(host));
                Error::not_found(format!("container `{name}` is stopped, on host `{host}`"))
                    .hint(format!("start it on {host}: docker start {name}"))
            })
        })
    })
}

/// Whether a container has this name, or is called `PROJECT-NAME-NUMBER` as those of a Compose service are.
fn is_called(container: &str, name: &str) -> bool {
    let numbered = container.rsplit_once('-');
    let numbered = numbered.filter(|(_, number)| number.parse::<u32>().is_ok());
    let project = numbered.and_then(|(start, _)| start.strip_suffix(name));
    container.eq_ignore_ascii_case(name) || project.is_some_and(|it| it.ends_with('-'))
}

#[cfg(test)]
mod tests {
    use super::is_called;

    #[test]
    fn a_stopped_container_is_known_by_its_name_or_its_service() {
        for container in ["db", "DB", "shop-db-1", "my-shop-db-12"] {
            assert!(is_called(container, "db"), "{container}");
        }
        for container in ["", "db-1", "shop-mariadb-1", "shop-db-old", "shop-db"] {
            assert!(!is_called(container, "db"), "{container}");
        }
    }
}
