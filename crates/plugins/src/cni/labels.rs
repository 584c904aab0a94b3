//! Reads a container's access lists, services and ports from the labels that a CNI runtime passes.
//!
//! CNI has no single place for labels, so those of all sources are merged, and the first source
//! that has a label wins. If no label sets an access list, the caller falls back on the
//! configuration keys `in` and `out`.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::call::CniEnvParameters;
use super::config::{CniConfig, deserialize_json_value_of_key};
use netpipe_base::{Error, Result};
use netpipe_containers::podman_database::find_container_if_podman_calls;
use netpipe_spec::labels::{
    AttachEntryPointKind, IN_LABEL, OUT_LABEL, PUBLISH_LABEL, SERVICE_LABEL,
    remove_unsupported_labels_with_warning,
};
use netpipe_spec::stateful::{StatefulContainer, declares_replicas};
use netpipe_spec::{AccessLists, ComposeIdentity, ContainerLabels};

/// A label in the format of CNI's conventions for `args.cni.labels`.
#[derive(Deserialize)]
struct Label {
    key: String,
    #[serde(default)]
    value: String,
}

type LabelMap = BTreeMap<String, String>;

pub(super) struct CniContainerIdentity {
    pub compose: Option<Box<ComposeIdentity>>,
    /// Only Podman's volumes are known, because CNI does not describe a container's mounts.
    pub stateful: Option<Box<StatefulContainer>>,
}

pub(super) fn read_container_labels(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: &dyn Fn(&str),
) -> Result<(ContainerLabels, CniContainerIdentity)> {
    // If the runtime is not Podman, `podman_container` is a placeholder without an ID or labels.
    let podman_container =
        find_container_if_podman_calls(&cni_env.container, warn).transpose()?.unwrap_or_default();
    let is_podman = !podman_container.id.is_empty();
    let entry_point =
        if is_podman { AttachEntryPointKind::Podman } else { AttachEntryPointKind::Cni };

    let sources = collect_label_sources_by_precedence(cni_env, config, &podman_container.labels)?;
    // A mistake in an access list does not fail this function. The error is returned inside the
    // labels, and the caller raises it when it needs the lists.
    let lists = merge_access_lists(&sources);
    let mut labels = merge_labels(sources);
    remove_unsupported_labels_with_warning(&mut labels, entry_point, warn);

    let compose = podman_container
        .compose_identity()
        .or_else(|| ComposeIdentity::parse(&labels).map(Box::new));
    // Services and ports come from the merged labels, but the access lists were merged separately.
    let parsed_labels = ContainerLabels { lists, ..ContainerLabels::parse(&labels) };
    let stateful =
        podman_container.describe_container_if_stateful().filter(|_| !declares_replicas(&labels));
    Ok((parsed_labels, CniContainerIdentity { compose, stateful }))
}

/// Returns the labels from each place where runtimes put them, highest precedence first.
fn collect_label_sources_by_precedence(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    podman_labels: &LabelMap,
) -> Result<Vec<LabelMap>> {
    let config_args_labels = parse_config_args_labels(config)?;
    let pod_annotations = match config.runtime_config.annotations.clone() {
        Some(json) => deserialize_json_value_of_key("pod-annotations", json)?,
        None => LabelMap::new(),
    };

    Ok(vec![
        pod_annotations,
        config_args_labels,
        env_args_as_labels(cni_env),
        podman_labels.clone(),
        config.dotted_keys_as_labels(),
    ])
}

fn parse_config_args_labels(config: &CniConfig) -> Result<LabelMap> {
    let Some(json) = config.labels() else {
        return Ok(LabelMap::new());
    };
    let labels: Vec<Label> = deserialize_json_value_of_key("args.cni.labels", json)?;
    Ok(labels.into_iter().map(|label| (label.key, label.value)).collect())
}

fn env_args_as_labels(cni_env: &CniEnvParameters) -> LabelMap {
    let mut labels = LabelMap::new();
    for (key, value) in &cni_env.args {
        let label = match key.as_str() {
            "NETPIPE_IN" => IN_LABEL,
            "NETPIPE_OUT" => OUT_LABEL,
            "NETPIPE_SERVICE" => SERVICE_LABEL,
            "NETPIPE_PUBLISH" => PUBLISH_LABEL,
            key => key,
        };
        labels.insert(label.to_owned(), value.clone());
    }
    labels
}

/// Merges the access lists of `sources`. Each source is parsed separately, so that a mistake in a
/// list is an error even if another source overrides that list.
fn merge_access_lists(sources: &[LabelMap]) -> Result<AccessLists> {
    let mut merged = AccessLists::default();
    for source in sources {
        merged = merged.with_defaults(ContainerLabels::parse(source).lists?);
    }
    Ok(merged)
}

fn merge_labels(sources: Vec<LabelMap>) -> LabelMap {
    // Collect in reverse order, so that a label of higher precedence overwrites the others.
    sources.into_iter().rev().flatten().collect()
}

/// Fails if access lists are set, because netpipe cannot enforce them on a link that another plugin
/// creates.
pub(super) fn reject_access_lists_in_ipam_mode(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<()> {
    let keys = config.top_level_options();
    let ignore_warning = |_: &str| ();
    let (labels, _identity) = read_container_labels(cni_env, config, &ignore_warning)?;

    // Lists that may be inherited from the container's image do not count.
    let container_lists = labels.lists?.without_lists_from_image_labels();
    let has_list_labels = !container_lists.is_empty();
    let has_list_keys = keys.contains_key("in") || keys.contains_key("out");
    if !has_list_labels && !has_list_keys {
        return Ok(());
    }

    let message = "access lists cannot be enforced, because another plugin creates the link";
    Err(Error::usage(message)
        .with_hint("write `\"type\": \"netpipe\"`, and specify a tenant's `network`"))
}
