//! The access lists that a runtime gives for one container.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::call::Call;
use super::config::{Config, typed};
use crate::error::{Error, Result};
use crate::resolve::podman_database::Found;
use crate::spec::Lists;
use crate::spec::access::labels::{IN, OUT};

/// A label as CNI's conventions have it.
#[derive(Deserialize)]
struct Label {
    key: String,
    #[serde(default)]
    value: String,
}

/// For each direction, the first source that has a list decides. The keys `in` and `out` come after all of these.
pub(super) fn of(call: &Call, config: &Config) -> Result<Lists> {
    let annotations = config.runtime_config.annotations.clone();
    let annotations = annotations.map(|all| typed("pod-annotations", all));
    let labels = config.labels().map(|all| typed("args.cni.labels", all));
    let labels: Vec<Label> = labels.transpose()?.unwrap_or_default();
    let args = call.args().map(|(key, value)| {
        let key = match key.as_str() {
            "NETPIPE_IN" => IN,
            "NETPIPE_OUT" => OUT,
            key => key,
        };
        (key.to_owned(), value.clone())
    });
    let sources: [BTreeMap<String, String>; 5] = [
        annotations.transpose()?.unwrap_or_default(),
        labels.into_iter().map(|it| (it.key, it.value)).collect(),
        args.collect(),
        Found::of_caller(&call.container).map_or(Ok(BTreeMap::new()), |it| it.list_labels())?,
        config.dotted_keys(),
    ];
    let mut lists = Lists::default();
    for source in &sources {
        lists = lists.or(Lists::of_labels(source)?);
    }
    Ok(lists)
}

/// Refuses lists where another plugin makes the link.
pub(super) fn refuse(call: &Call, config: &Config) -> Result<()> {
    let keys = config.keys();
    if of(call, config)?.is_empty() && !keys.contains_key("in") && !keys.contains_key("out") {
        return Ok(());
    }
    let why = "access lists cannot hold, because another plugin makes the link";
    Err(Error::usage(why).hint("write `\"type\": \"netpipe\"`, and name a tenant's `network`"))
}
