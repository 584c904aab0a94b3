//! The access lists that a container's labels give to each of its links, and the cases where labels have no effect.

use std::collections::BTreeMap;

use crate::access::bypass::{format_bypass_warnings, network_has_default_lists};
use crate::access::{self, LabelOrAccessListWarning};
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::{EngineClient, EngineLabels, ListedContainer, compose, starting};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName};
use netpipe_spec::labels::{
    ATTACH_LABEL, AttachEntryPointKind, IN_LABEL, LabelDefinition, LabelValueKind, OPTIONAL_LABEL,
    OUT_LABEL, PUBLISH_LABEL, SERVICE_LABEL, check_known_name_and_bool_value, is_access_list_label,
    is_marked_as_image_label, is_netpipe_label,
};
use netpipe_spec::{
    AccessLists, ContainerLabels, NetworkName, NetworkSpec, PortMapping, ServiceName,
    ServicesAndPorts, escape_and_truncate,
};

type NetworksByName = BTreeMap<NetworkName, NetworkSpec>;

/// The lists in the labels of a target. Its engine is asked only if it has such labels.
pub fn read_access_lists(ctx: &Context, resolved_target: &ResolvedTarget) -> Result<AccessLists> {
    if !resolved_target.labels.has_access_lists() {
        return Ok(AccessLists::default());
    }
    let mut labels = resolved_target.labels.clone();
    if labels.image_needing_label_check().is_some() {
        let socket = resolved_target
            .engine
            .as_ref()
            .map(|it| ctx.resolve_engine_socket(it));
        EngineClient::from_url(socket.as_deref())?
            .remove_image_labels(&mut labels, &ctx.interrupt)?;
    }
    labels.parse().lists
}

/// Completes the lists from `--in` and `--out` with those of the labels. An option takes precedence over a label.
pub fn merge_option_and_label_lists(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    asked: AccessLists,
) -> Result<AccessLists> {
    let labelled = read_access_lists(ctx, resolved_target)?;
    let lists = asked.with_defaults(labelled.clone());
    if !ctx.origin.is_from_engine()
        && labelled.without_image_lists().with_defaults(lists.clone()) != lists
    {
        ctx.warn_once(format!(
            "the specified access list replaces the label of `{}` on this link, but the label may \
             apply again at the container's next start",
            resolved_target.target
        ));
    }
    Ok(lists)
}

/// Gives the record of an earlier container the lists in the labels of the one that has its name now. Returns the
/// record if it may have changed.
pub(crate) fn save_lists_of_recreated_container(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    if resolved_target.container == record.container || !resolved_target.labels.has_access_lists() {
        return Ok(None);
    }
    let lists = read_access_lists(ctx, resolved_target)?.with_defaults(record.own_access_lists());
    access::set_access_lists_and_names(ctx, record, lists, |_| {}).map(Some)
}

/// A warning for each way in which the labels or the access lists of a running container have no effect. With `id`,
/// only that container is looked at.
pub fn find_ineffective_label_warnings(
    ctx: &Context,
    id: Option<&str>,
) -> Result<Vec<LabelOrAccessListWarning>> {
    let mut engine = ctx.connect_engine()?;
    let mut warnings = Vec::new();
    let by_id = id.is_some().then_some(("id", id.as_slice()));
    let mut containers = engine.list_containers(by_id.as_slice(), &ctx.interrupt)?;
    containers.retain(|it| it.state == "running");
    let mut records = Vec::new();
    let mut networks = NetworksByName::new();
    if !containers.is_empty() && ctx.records.store_exists() {
        records = match &containers[..] {
            [only] => ctx
                .registry()?
                .find_attachments(&container_to_record_id_filters(only))?,
            _ => ctx.registry()?.attachments()?.records,
        };
    }
    if !records.is_empty() {
        networks.extend(ctx.registry()?.readable_networks()?);
    }
    for container in &containers {
        let mut own = container.labels.clone();
        let ids = container_to_record_id_filters(container);
        let is_its = |link: &&AttachmentRecord| ids.iter().any(|id| id.matches(link));
        let links = Vec::from_iter(records.iter().filter(is_its).cloned());
        let mut mistakes = Vec::new();
        let mut others = Vec::new();
        if own.keys().any(|name| is_netpipe_label_any_case(name)) {
            engine.remove_image_labels(&mut own, &ctx.interrupt)?;
            (mistakes, others) = find_label_mistakes(container, &own, &links);
            mistakes.extend(labels_not_in_force_warnings(
                &networks,
                container,
                own.parse(),
                &links,
            ));
        }

        let has_labelled_lists = own.parse().lists.is_ok_and(|it| !it.is_empty());
        if has_labelled_lists || links.iter().any(|link| !link.own_access_lists().is_empty()) {
            mistakes.extend(format_bypass_warnings(&container.endpoints, &links));
        } else if links
            .iter()
            .any(|link| network_has_default_lists(&networks, link))
        {
            // A reverse proxy is in such a network and in one of the engine's on purpose.
            others.extend(format_bypass_warnings(&container.endpoints, &links));
        }
        others.extend(docker_mac_option_ignored_warning(container, &links));

        // Docker lists a container as running while it removes its links, and answers this only afterwards.
        let mut runs = || {
            engine
                .find_container(&container.id, &ctx.interrupt)
                .map_or_else(|it| it.kind() != ErrorKind::NotFound, |it| it.pid.is_some())
        };
        if mistakes.is_empty() && others.is_empty() || !runs() {
            continue;
        }
        let name = escape_and_truncate(&container.name);
        for (all, is_mistake) in [(mistakes, true), (others, false)] {
            warnings.extend(all.iter().map(|why| LabelOrAccessListWarning {
                subject: container.name.clone(),
                text: format!("container `{name}`: {why}"),
                is_mistake,
            }));
        }
    }
    Ok(warnings)
}

fn is_netpipe_label_any_case(label: &str) -> bool {
    is_netpipe_label(&label.to_ascii_lowercase())
}

/// Returns the mistakes in a container's labels, which leave it open or cut its clients off, and then the labels that
/// merely have no effect. `own` are the labels without the image's.
fn find_label_mistakes(
    container: &ListedContainer,
    own: &EngineLabels,
    links: &[AttachmentRecord],
) -> (Vec<String>, Vec<String>) {
    let used = Vec::from_iter(links.iter().map(classify_how_attached));
    let may_lack_links =
        own.contains_key(OPTIONAL_LABEL) && (links.is_empty() || own.contains_key(ATTACH_LABEL));
    let mut mistakes = Vec::new();
    let mut others = Vec::new();
    for (name, value) in container
        .labels
        .iter()
        .filter(|(name, _)| is_netpipe_label_any_case(name))
    {
        let rule = LabelDefinition::find(name);
        let is_offer = rule.is_some_and(|it| {
            matches!(it.grammar, LabelValueKind::Services | LabelValueKind::Ports)
        });
        let is_mistake = rule.is_none()
            || is_access_list_label(name)
            || is_offer && container.labels.has_services_or_ports();
        let found = if is_mistake {
            &mut mistakes
        } else {
            &mut others
        };
        if let Some(error) = check_known_name_and_bool_value(name, value)
            .err()
            .filter(|_| !is_access_list_label(name))
        {
            found.push(format_error_with_hints(&error));
        } else if !own
            .keys()
            .any(|it| it == name || is_marked_as_image_label(it) && it.ends_with(name))
        {
            let mark = if is_access_list_label(name) {
                "comma"
            } else {
                "space"
            };
            found.push(format!(
                    "its label `{}` has no effect, because its image has the same label; to keep it, write it \
                     differently, such as with a {mark} at its end",
                    escape_and_truncate(name)
                ));
        } else if !is_mistake && !is_offer && !may_lack_links {
            found.extend(rule.and_then(|it| it.no_effect_warning(&used)));
        }
    }
    (mistakes, others)
}

/// Docker applies `--mac-address` only to its own networks, and a container with a device may have none.
fn docker_mac_option_ignored_warning(
    container: &ListedContainer,
    links: &[AttachmentRecord],
) -> Option<String> {
    let has_only_devices = container.network_mode == "none";
    let link = links
        .iter()
        .find(|link| has_only_devices && link.at_start.is_some())?;
    let described = starting::find_container_on_disk(link.described_in.as_ref()?, &container.id);
    let requested = described.ok()??.requested_mac;
    let mac = requested.or_else(|| compose::read_mac_from_compose_files(&container.labels))?;
    links.iter().all(|link| link.mac != mac).then(|| {
        format!(
            "its `mac_address` has no effect on `{}`; write `--mac {mac}` in the label {ATTACH_LABEL} instead",
            link.owner.ifname
        )
    })
}

fn format_error_with_hints(error: &Error) -> String {
    [&[error.to_string()], error.hints()].concat().join("; ")
}

/// The ways in which a container's links lack its lists, services or ports.
fn labels_not_in_force_warnings(
    networks: &NetworksByName,
    container: &ListedContainer,
    labels: ContainerLabels,
    links: &[AttachmentRecord],
) -> Vec<String> {
    let mut mistakes = Vec::new();
    match labels.lists {
        Ok(lists) if lists.is_empty() => {}
        Ok(lists) => {
            mistakes.extend(unenforced_list_warnings(container, &lists, links));
            mistakes.extend(label_only_narrows_default_warning(networks, &lists, links));
            mistakes.extend(lists.lint_warnings());
        }
        Err(error) => mistakes.push(format_error_with_hints(&error)),
    }
    match labels.offer {
        Ok(offer) => mistakes.extend(unapplied_service_or_port_warning(
            networks, container, &offer, links,
        )),
        Err(error) => mistakes.push(format_error_with_hints(&error)),
    }
    mistakes
}

/// Podman is the only engine with an API that calls CNI plugins.
fn classify_how_attached(link: &AttachmentRecord) -> AttachEntryPointKind {
    match link.engine_network.as_ref().map(|it| &it.name) {
        Some(EngineNetworkName::Docker(_)) => AttachEntryPointKind::DockerNetwork,
        Some(_) => AttachEntryPointKind::Podman,
        None if link.at_start.is_some() => AttachEntryPointKind::Device,
        None => AttachEntryPointKind::Attach,
    }
}

/// The start of a container's id, which is one of its names on Docker's networks.
fn short_container_id(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

/// The ids by which the attachments in a container's network namespace are found.
fn container_to_record_id_filters(container: &ListedContainer) -> Vec<AttachmentFilter<'_>> {
    let owner = container.network_mode.strip_prefix("container:");
    let endpoints = container.endpoints.iter().map(|it| it.id.as_str());
    let endpoints = endpoints.filter(|id| short_container_id(id).len() == 12);
    let ids = endpoints.chain([short_container_id(owner.unwrap_or(&container.id))]);
    ids.map(AttachmentFilter::AnyId).collect()
}

/// The reasons why the lists of a container's labels are not in force on its links.
fn unenforced_list_warnings(
    container: &ListedContainer,
    lists: &AccessLists,
    links: &[AttachmentRecord],
) -> Vec<String> {
    if container.network_mode == "host" {
        return vec!["its access lists have no effect, because it uses the host's network".into()];
    }
    if container.network_mode.starts_with("container:") {
        let differ = links.is_empty()
            || !links
                .iter()
                .all(|link| link_matches_access_lists(link, lists));
        return Vec::from_iter(differ.then(|| SHARED_NETNS_MESSAGE.to_owned()));
    }
    let mut found = Vec::new();
    for link in links {
        let lacks_in = lists.inbound.is_some() && link.inbound.is_none();
        let lacks_out = lists.outbound.is_some() && link.outbound.is_none();
        let labels = [(IN_LABEL, lacks_in), (OUT_LABEL, lacks_out)].into_iter();
        found.extend(labels.filter(|(_, lacks)| *lacks).map(|(label, _)| {
            let ifname = &link.owner.ifname;
            format!(
                "its label {label} is not in force on `{ifname}`; restart it on a routed network of a tenant"
            )
        }));
    }
    found
}

/// A warning if a list that the image has too allows less than it says, because of a network's default.
fn label_only_narrows_default_warning(
    networks: &NetworksByName,
    lists: &AccessLists,
    links: &[AttachmentRecord],
) -> Option<String> {
    links.iter().find_map(|link| {
        let (name, network) = networks.get_key_value(link.network.as_ref()?)?;
        let (key, now) = lists.narrowed_by_defaults(network.default_access_lists()).pop()?;
        Some(format!(
            "its image has the same label netpipe.{key}, which therefore only narrows the default of network \
             `{name}`, to `{now}`; to replace the default, write the label differently, such as with a comma at its end"
        ))
    })
}

/// Why a container is no backend, or lacks the ports of its label.
fn unapplied_service_or_port_warning(
    networks: &NetworksByName,
    container: &ListedContainer,
    offer: &ServicesAndPorts,
    links: &[AttachmentRecord],
) -> Option<String> {
    let services = || links.iter().flat_map(AttachmentRecord::services);
    let is_served = |name: &ServiceName| services().any(|it| it.name == *name);
    let is_published = |port: &&PortMapping| {
        let mut all = links.iter().flat_map(|link| &link.publish);
        all.any(|other| other.conflicting_host_port(port).is_some())
    };
    if offer.services.iter().all(is_served) {
        let closed = offer.ports.iter().find(|port| !is_published(port));
        return closed
            .map(|port| format!("port {port} of its label {PUBLISH_LABEL} is not published"));
    }
    let mut names = links.iter().filter_map(|link| link.network.as_ref());
    let can_serve = names.any(|it| {
        networks
            .get(it)
            .is_some_and(|it| it.router_bypass_reason().is_none())
    });
    let why = if container.network_mode.starts_with("container:") {
        "it uses the network of another container or of a pod; give the label to that container or pod"
    } else if can_serve {
        "it was not applied at the start; restart the container, or for a link of `netpipe attach`, pass --service"
    } else {
        "none of its networks is a routed network of a tenant; connect it to one created with `netpipe network add`"
    };
    Some(format!(
        "its label {SERVICE_LABEL} has no effect, because {why}"
    ))
}

/// Why the lists of a sidecar, or of a member of a pod, have no effect.
pub(crate) const SHARED_NETNS_MESSAGE: &str = "its access lists cannot be enforced, because it uses the network \
                                 of another container or of a pod; give the labels to that \
                                 container or pod";

/// Whether a link has exactly these lists, as far as they are given.
pub(crate) fn link_matches_access_lists(link: &AttachmentRecord, lists: &AccessLists) -> bool {
    lists.clone().with_defaults(link.own_access_lists()) == link.own_access_lists()
}
