//! Reads access lists from a container's labels, and tells the user about labels that have no
//! effect.
//!
//! A label can fail silently, and the user then believes in a protection that does not exist. So
//! each running container's labels are compared with the records of its links.
//!
//! An image should not choose its own access, but an engine reports the image's labels as if they
//! were the container's. So a label with the same value as the image's counts as the image's.

use std::collections::BTreeMap;

use crate::access::{self, AccessConfigWarning};
use netpipe_base::{Error, ErrorKind, Result, command};
use netpipe_containers::{EngineClient, EngineLabels, ListedContainer, compose, starting};
use netpipe_context::Context;
use netpipe_lookup::ResolvedTarget;
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkName};
use netpipe_spec::labels::{
    ATTACH_LABEL, AttachEntryPointKind, IN_LABEL, LabelDefinition, LabelValueKind, OPTIONAL_LABEL,
    OUT_LABEL, PUBLISH_LABEL, SERVICE_LABEL, check_known_name_and_bool_value,
    declares_service_backend, is_access_list_label, is_marked_as_image_label, is_netpipe_label,
    prefix_error_with_label,
};
use netpipe_spec::{
    AccessLists, ContainerLabels, NetworkName, NetworkSpec, ParsedServiceLabel, PortIndex,
    PortMapping, ServiceExposureLabels, ServiceName, escape_and_truncate,
};

/// The length of a short container id, which is one of the container's names on Docker networks.
const SHORT_ID_LEN: usize = 12;

type NetworksByName = BTreeMap<NetworkName, NetworkSpec>;

/// The container engine is queried only if the target has access list labels.
pub fn read_access_lists(ctx: &Context, resolved_target: &ResolvedTarget) -> Result<AccessLists> {
    if !resolved_target.labels.has_access_lists() {
        return Ok(AccessLists::default());
    }

    let mut labels = resolved_target.labels.clone();
    if labels.image_id_if_labels_need_verifying().is_some() {
        let socket =
            resolved_target.engine.as_ref().map(|engine| ctx.resolve_engine_socket(engine));
        EngineClient::from_url(socket.as_deref())?
            .remove_image_labels(&mut labels, &ctx.interrupt)?;
    }
    labels.parse().lists
}

/// Returns the lists of the container's labels, if the link had any lists of its own.
pub(crate) fn read_access_lists_left_after_detach(
    ctx: &Context,
    target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> AccessLists {
    let own_lists = record.own_access_lists();
    // An engine that waits for this call answers no question. Its link has the labels' lists.
    if own_lists.is_empty() || record.engine_network.is_some() {
        return own_lists;
    }
    read_access_lists(ctx, target).unwrap_or(own_lists)
}

/// Completes the lists from `--in` and `--out` with the lists from the container's labels. An
/// option takes precedence over a label.
pub fn merge_option_and_label_access_lists(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    option_lists: AccessLists,
) -> Result<AccessLists> {
    let label_lists = read_access_lists(ctx, resolved_target)?;
    let lists = option_lists.with_defaults(label_lists.clone());

    let own_label_lists = label_lists.without_lists_from_image_labels();
    let lists_if_labels_won = own_label_lists.with_defaults(lists.clone());
    let overrides_label = lists_if_labels_won != lists;
    // Warn a user who typed the option, but not an engine that called netpipe.
    if overrides_label && !ctx.origin.is_from_engine() {
        ctx.warn_once(format!(
            "the specified access list replaces the label of `{}` on this link, but the label may \
             apply again at the container's next start",
            resolved_target.target
        ));
    }
    Ok(lists)
}

/// Gives the record of a recreated container the access lists from the new container's labels. A
/// list without a label is kept.
///
/// Returns the stored record, or `None` if the container was not recreated or has no such labels.
pub(crate) fn save_label_access_lists_if_recreated(
    ctx: &Context,
    resolved_target: &ResolvedTarget,
    record: &AttachmentRecord,
) -> Result<Option<AttachmentRecord>> {
    if resolved_target.container == record.container || !resolved_target.labels.has_access_lists() {
        return Ok(None);
    }
    let lists = read_access_lists(ctx, resolved_target)?.with_defaults(record.own_access_lists());
    let keep_names = |_: &mut AttachmentRecord| {};
    access::set_access_lists_and_names(ctx, record, lists, keep_names).map(Some)
}

/// Returns a warning for each label or access list of a running container that has no effect. If
/// `id` is given, checks only that container.
pub fn find_ineffective_label_warnings(
    ctx: &Context,
    id: Option<&str>,
) -> Result<Vec<AccessConfigWarning>> {
    let mut engine = ctx.connect_engine()?;
    let mut warnings = Vec::new();
    let requested_ids = id.as_slice();
    let filters: &[_] = if requested_ids.is_empty() { &[] } else { &[("id", requested_ids)] };
    let mut containers = engine.list_containers(filters, &ctx.interrupt)?;
    containers.retain(|container| container.state == "running");

    let attachments = read_attachments_for_containers(ctx, &containers)?;
    let mut networks = NetworksByName::new();
    if !attachments.is_empty() {
        networks.extend(ctx.registry()?.list_decodable_networks()?);
    }

    for container in &containers {
        let id_filters = build_attachment_filters_for_container(container);
        let belongs_to_container =
            |link: &&AttachmentRecord| id_filters.iter().any(|id| id.matches(link));
        let links = Vec::from_iter(attachments.iter().filter(belongs_to_container).cloned());

        let findings =
            find_label_problems_of_container(ctx, &mut engine, &networks, container, &links)?;
        let is_clean = findings.mistakes.is_empty() && findings.notices.is_empty();
        // A container that is just stopping has lost its links, which would make every label look
        // ineffective.
        if !is_clean && is_still_running(ctx, &mut engine, container) {
            warnings.extend(findings.into_warnings(container));
        }
    }
    Ok(warnings)
}

#[derive(Default)]
struct LabelFindings {
    /// Mistakes that leave the container exposed or cut off its clients.
    mistakes: Vec<String>,
    /// Settings that merely have no effect.
    notices: Vec<String>,
}

impl LabelFindings {
    fn into_warnings(self, container: &ListedContainer) -> Vec<AccessConfigWarning> {
        let name = escape_and_truncate(&container.name);
        let mut warnings = Vec::new();
        for (messages, is_mistake) in [(self.mistakes, true), (self.notices, false)] {
            warnings.extend(messages.iter().map(|message| AccessConfigWarning {
                subject: container.name.clone(),
                text: format!("container `{name}`: {message}"),
                is_mistake,
            }));
        }
        warnings
    }
}

/// The result may include the attachments of other containers.
fn read_attachments_for_containers(
    ctx: &Context,
    containers: &[ListedContainer],
) -> Result<Vec<AttachmentRecord>> {
    if containers.is_empty() || !ctx.records.store_exists() {
        return Ok(Vec::new());
    }

    let registry = ctx.registry()?;
    match containers {
        [container] => {
            registry.find_attachments(&build_attachment_filters_for_container(container))
        }
        _ => Ok(registry.attachments()?.records),
    }
}

fn find_label_problems_of_container(
    ctx: &Context,
    engine: &mut EngineClient,
    networks: &NetworksByName,
    container: &ListedContainer,
    links: &[AttachmentRecord],
) -> Result<LabelFindings> {
    let mut findings = LabelFindings::default();
    let mut own_labels = container.labels.clone();
    if own_labels.keys().any(|name| is_netpipe_label_any_case(name)) {
        engine.remove_image_labels(&mut own_labels, &ctx.interrupt)?;
        collect_invalid_or_ignored_labels(&mut findings, container, &own_labels, links);
        findings.mistakes.extend(describe_invalid_announced_ports(&own_labels));
        findings.mistakes.extend(describe_labels_not_applied_to_links(
            networks,
            container,
            own_labels.parse(),
            links,
        ));
    }

    findings.notices.extend(docker_mac_option_ignored_warning(container, links));
    Ok(findings)
}

/// Docker still lists a container as running while it removes the container's links, but inspecting
/// the container waits for that removal.
fn is_still_running(ctx: &Context, engine: &mut EngineClient, container: &ListedContainer) -> bool {
    match engine.find_container(&container.id, &ctx.interrupt) {
        Ok(details) => details.pid.is_some(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Returns whether `label` is one of netpipe's if case is ignored, so that a wrongly capitalised
/// label is reported too.
fn is_netpipe_label_any_case(label: &str) -> bool {
    is_netpipe_label(&label.to_ascii_lowercase())
}

/// `own_labels` are the container's labels without those inherited from its image.
fn collect_invalid_or_ignored_labels(
    findings: &mut LabelFindings,
    container: &ListedContainer,
    own_labels: &EngineLabels,
    links: &[AttachmentRecord],
) {
    for (name, value) in container.labels.iter() {
        if !is_netpipe_label_any_case(name) {
            continue;
        }

        let Some(problem) = describe_invalid_or_image_label(name, value, own_labels) else {
            findings.notices.extend(describe_label_ignored_by_links(name, own_labels, links));
            continue;
        };
        if is_label_problem_severe(name, container) {
            findings.mistakes.push(problem);
        } else {
            findings.notices.push(problem);
        }
    }
}

fn is_label_problem_severe(name: &str, container: &ListedContainer) -> bool {
    let Some(definition) = LabelDefinition::find(name) else {
        return true;
    };
    is_access_list_label(name)
        || (is_service_or_port_label(&definition) && container.labels.has_services_or_ports())
}

fn is_service_or_port_label(definition: &LabelDefinition) -> bool {
    matches!(definition.value_kind, LabelValueKind::Services | LabelValueKind::Ports)
}

fn describe_invalid_or_image_label(
    name: &str,
    value: &str,
    own_labels: &EngineLabels,
) -> Option<String> {
    if !is_access_list_label(name)
        && let Err(error) = check_known_name_and_bool_value(name, value)
    {
        return Some(format_error_with_hints(&error));
    }

    // The label counts if it is still among the container's own, either under its plain name or
    // under a key that marks it as also the image's.
    let is_own_label = own_labels
        .keys()
        .any(|key| key == name || (is_marked_as_image_label(key) && key.ends_with(name)));
    if is_own_label {
        return None;
    }
    // Suggest a character that makes the value differ from the image's, without changing its
    // meaning.
    let suffix = if is_access_list_label(name) { "comma" } else { "space" };
    Some(format!(
        "its label `{}` has no effect, because its image has the same label; to \
         keep it, write it differently, such as with a {suffix} at its end",
        escape_and_truncate(name)
    ))
}

/// Describes the error in a `netpipe.service` label that only announces ports, such as `db:abc`.
/// `EngineLabels::parse` skips a label of that form, so `describe_labels_not_applied_to_links` cannot see it.
fn describe_invalid_announced_ports(own_labels: &EngineLabels) -> Option<String> {
    let value = own_labels.get(SERVICE_LABEL)?;
    if !value.contains(':') || declares_service_backend(own_labels) {
        return None;
    }

    let error = value.parse::<ParsedServiceLabel>().err()?;
    let error = prefix_error_with_label(SERVICE_LABEL, error);
    Some(format_error_with_hints(&error))
}

/// Describes a valid label that has no effect for the way in which the container was attached.
fn describe_label_ignored_by_links(
    name: &str,
    own_labels: &EngineLabels,
    links: &[AttachmentRecord],
) -> Option<String> {
    let definition = LabelDefinition::find(name)?;
    // `describe_labels_not_applied_to_links` covers access lists, services and ports.
    if is_access_list_label(name) || is_service_or_port_label(&definition) {
        return None;
    }

    // With `netpipe.optional`, a container starts even if a link fails. A label may then be meant
    // for a link that is missing, so the links that do exist prove nothing.
    let may_lack_links = own_labels.contains_key(OPTIONAL_LABEL)
        && (links.is_empty() || own_labels.contains_key(ATTACH_LABEL));
    if may_lack_links {
        return None;
    }
    let entry_points = Vec::from_iter(links.iter().map(classify_how_attached));
    definition.warning_if_label_has_no_effect(&entry_points)
}

/// Docker applies `--mac-address` only to its own networks, and a container that uses a netpipe CDI
/// device may have no such network.
fn docker_mac_option_ignored_warning(
    container: &ListedContainer,
    links: &[AttachmentRecord],
) -> Option<String> {
    if container.network_mode != "none" {
        return None;
    }
    let link = links.iter().find(|link| link.at_start.is_some())?;

    let Ok(Some(on_disk)) =
        starting::find_container_on_disk(link.described_in.as_ref()?, &container.id)
    else {
        return None;
    };
    let mac = on_disk
        .requested_mac
        .or_else(|| compose::read_mac_from_compose_files(&container.labels))?;
    links.iter().all(|link| link.mac != mac).then(|| {
        format!(
            "its `mac_address` has no effect on `{}`; write `{}` in the label {ATTACH_LABEL} \
             instead",
            link.owner.ifname,
            command!("--mac", mac)
        )
    })
}

fn format_error_with_hints(error: &Error) -> String {
    [&[error.to_string()], error.hints()].concat().join("; ")
}

fn describe_labels_not_applied_to_links(
    networks: &NetworksByName,
    container: &ListedContainer,
    labels: ContainerLabels,
    links: &[AttachmentRecord],
) -> Vec<String> {
    let mut mistakes = Vec::new();
    match labels.lists {
        Ok(lists) if lists.is_empty() => {}
        Ok(lists) => {
            mistakes.extend(unenforced_access_list_warnings(container, &lists, links));
            mistakes.extend(label_capped_by_default_list_warning(networks, &lists, links));
            mistakes.extend(lists.lint_warnings());
        }
        Err(error) => mistakes.push(format_error_with_hints(&error)),
    }

    match labels.service_exposure {
        Ok(service_exposure) => mistakes.extend(unapplied_service_or_port_warning(
            networks,
            container,
            &service_exposure,
            links,
        )),
        Err(error) => mistakes.push(format_error_with_hints(&error)),
    }
    mistakes
}

/// CNI networks count as Podman, the only engine with an API that calls CNI plugins.
fn classify_how_attached(link: &AttachmentRecord) -> AttachEntryPointKind {
    match link.engine_network.as_ref().map(|membership| &membership.name) {
        Some(EngineNetworkName::Docker(_)) => AttachEntryPointKind::DockerNetwork,
        Some(_) => AttachEntryPointKind::Podman,
        None if link.at_start.is_some() => AttachEntryPointKind::Device,
        None => AttachEntryPointKind::Attach,
    }
}

fn short_container_id(id: &str) -> &str {
    id.get(..SHORT_ID_LEN).unwrap_or(id)
}

/// Returns the filters that find the attachments in a container's network namespace: by endpoint
/// id, and by the id of the container that owns the namespace.
fn build_attachment_filters_for_container(
    container: &ListedContainer,
) -> Vec<AttachmentFilter<'_>> {
    // A container that was started with `--network container:<ID>` lives in that other container's
    // namespace, and so has that container's links.
    let owner = container.network_mode.strip_prefix("container:");
    // Skip an endpoint whose ID is empty or too short to search by.
    let endpoints = container
        .endpoints
        .iter()
        .map(|endpoint| endpoint.id.as_str())
        .filter(|id| short_container_id(id).len() == SHORT_ID_LEN);
    let ids = endpoints.chain([short_container_id(owner.unwrap_or(&container.id))]);
    ids.map(AttachmentFilter::AnyId).collect()
}

fn unenforced_access_list_warnings(
    container: &ListedContainer,
    lists: &AccessLists,
    links: &[AttachmentRecord],
) -> Vec<String> {
    if container.network_mode == "host" {
        return vec!["its access lists have no effect, because it uses the host's network".into()];
    }

    // A sidecar has no links of its own. Its labels are harmless if the links that it shares
    // already have the very same lists.
    if container.network_mode.starts_with("container:") {
        let lists_differ =
            links.is_empty() || !links.iter().all(|link| link_matches_access_lists(link, lists));
        return Vec::from_iter(lists_differ.then(|| SHARED_NETNS_MESSAGE.to_owned()));
    }

    // An engine does not call netpipe for its own networks, so that start cannot be refused.
    if links.is_empty() && container.network_mode != "none" && !container.endpoints.is_empty() {
        return vec![format!("{NO_NETPIPE_NETWORK_MESSAGE}; {NO_NETPIPE_NETWORK_HINT}")];
    }

    let mut warnings = Vec::new();
    for link in links {
        let lacks_in = lists.inbound.is_some() && link.inbound.is_none();
        let lacks_out = lists.outbound.is_some() && link.outbound.is_none();
        for (label, is_lacking) in [(IN_LABEL, lacks_in), (OUT_LABEL, lacks_out)] {
            if is_lacking {
                let ifname = &link.owner.ifname;
                warnings.push(format!(
                    "its label {label} is not enforced on `{ifname}`; restart it on a routed \
                     network of a tenant"
                ));
            }
        }
    }
    warnings
}

/// Returns a warning if an access list label allows less than it says.
///
/// That happens in a VLAN, or if the container's image has the same label, because the label can then
/// only narrow the network's default list.
fn label_capped_by_default_list_warning(
    networks: &NetworksByName,
    lists: &AccessLists,
    links: &[AttachmentRecord],
) -> Option<String> {
    links.iter().find_map(|link| {
        let (name, network) = networks.get_key_value(link.network.as_ref()?)?;
        if let Some(warning) = network.warning_if_network_narrows_outbound_list(lists) {
            return Some(warning);
        }
        let (key, effective_list) =
            lists.describe_lists_narrowed_by_defaults(network.default_access_lists()).pop()?;
        Some(format!(
            "its image has the same label netpipe.{key}, which therefore only narrows the \
             default of network `{name}`, to `{effective_list}`; to replace the default, write \
             the label differently, such as with a comma at its end"
        ))
    })
}

fn unapplied_service_or_port_warning(
    networks: &NetworksByName,
    container: &ListedContainer,
    requested: &ServiceExposureLabels,
    links: &[AttachmentRecord],
) -> Option<String> {
    let services = || links.iter().flat_map(AttachmentRecord::services);
    let is_backend_of = |name: &ServiceName| services().any(|service| service.name == *name);
    let published: PortIndex = links.iter().flat_map(|link| &link.publish).collect();
    let is_published = |port: &&PortMapping| published.conflicts_with(port);

    if !requested.services.iter().all(is_backend_of) {
        return Some(explain_unapplied_service_label(networks, container, links));
    }
    let port = requested.ports.iter().find(|port| !is_published(port))?;
    Some(format!("port {port} of its label {PUBLISH_LABEL} is not published"))
}

fn explain_unapplied_service_label(
    networks: &NetworksByName,
    container: &ListedContainer,
    links: &[AttachmentRecord],
) -> String {
    // Services need a network whose traffic passes through a tenant's router.
    let mut names = links.iter().filter_map(|link| link.network.as_ref());
    let has_routed_network = names.any(|name| {
        networks.get(name).is_some_and(|network| network.router_bypass_reason().is_none())
    });
    let reason = if container.network_mode.starts_with("container:") {
        "it uses the network of another container or of a pod; give the label to that container \
         or pod"
    } else if has_routed_network {
        "it was not applied at the start; restart the container, or for a link of `netpipe \
         attach`, pass --service"
    } else {
        "none of its networks is a routed network of a tenant; connect it to one created with \
         `netpipe network add`"
    };
    format!("its label {SERVICE_LABEL} has no effect, because {reason}")
}

pub(crate) const NO_NETPIPE_NETWORK_MESSAGE: &str =
    "its access lists cannot be enforced, because none of its networks is netpipe's";
pub(crate) const NO_NETPIPE_NETWORK_HINT: &str =
    "connect it to a network created with `netpipe network add`";

pub(crate) const SHARED_NETNS_MESSAGE: &str = "its access lists cannot be enforced, because it uses the network of another container or \
     of a pod; give the labels to that container or pod";

/// A list that is not set in `lists` is ignored.
pub(crate) fn link_matches_access_lists(link: &AttachmentRecord, lists: &AccessLists) -> bool {
    lists.clone().with_defaults(link.own_access_lists()) == link.own_access_lists()
}
