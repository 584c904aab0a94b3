//! The objects that a history changes, and the spelling of a request as a command and in a file.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::changes::object::TestObjectSpec;
use OptionKind::{Guard, Plain, Required};

/// The value that names a guard's removal: `--no-in`.
pub const OFF: &str = "off";
/// The value of a flag.
pub const ON: &str = "true";

/// Values by option, spelled as by `export`. A `+` separates the items of a list.
pub type Options = BTreeMap<&'static str, &'static str>;

/// The options of each object that exists, by its name.
pub type HostSettings = BTreeMap<&'static str, Options>;

#[derive(PartialEq, Eq)]
pub enum OptionKind {
    /// Every request includes this option.
    Required,
    Plain,
    Guard,
}

pub struct ModelOption {
    pub key: &'static str,
    pub kind: OptionKind,
    pub values: &'static [&'static str],
}

pub struct ModelObject {
    pub noun: &'static str,
    pub name: &'static str,
    /// The options that never change.
    fixed: &'static str,
    pub options: &'static [ModelOption],
}

const fn option(
    kind: OptionKind,
    key: &'static str,
    values: &'static [&'static str],
) -> ModelOption {
    ModelOption { key, kind, values }
}

const INBOUND: ModelOption = option(Guard, "in", &["none", "backup"]);
const OUTBOUND: ModelOption = option(Guard, "out", &["none", "203.0.113.0/24"]);
const PORT_SECURITY: ModelOption = option(Guard, "port-security", &[ON]);
const ATTACHMENT_MTU: ModelOption = option(Plain, "mtu", &["1300", "1310"]);
const ROUTE: ModelOption =
    option(Plain, "route", &["10.7.0.0/24", "10.8.0.0/24", "10.7.0.0/24+10.9.0.0/24"]);

/// The last of the objects, which no file or hook names.
pub const ADMINISTRATORS_ATTACHMENT: &str = "db";

/// Each object needs only earlier ones.
pub const OBJECTS: &[ModelObject] = &[
    ModelObject {
        noun: "bridge",
        name: "br0",
        fixed: "",
        options: &[
            option(Plain, "address", &["10.2.0.1/24", "10.3.0.1/24", "10.2.0.1/24+10.4.0.1/24"]),
            option(Plain, "mac", &["02:00:00:00:00:01", "02:00:00:00:00:02"]),
            option(Plain, "mtu", &["1400", "1410"]),
        ],
    },
    ModelObject {
        noun: "network",
        name: "lan",
        fixed: "bridge=br0 subnet=10.1.0.0/24 default-route",
        options: &[option(Required, "gateway", &["10.1.0.1", "10.1.0.254"]), PORT_SECURITY],
    },
    ModelObject {
        noun: "network",
        name: "shop",
        fixed: "tenant=acme subnet=10.0.0.0/24 gateway=10.0.0.1",
        options: &[
            INBOUND,
            OUTBOUND,
            option(Guard, "exit", &["192.0.2.1", "192.0.2.9"]),
            option(Plain, "exclude", &["10.0.0.50", "10.0.0.60", "10.0.0.50+10.0.0.70"]),
        ],
    },
    ModelObject {
        noun: "tunnel",
        name: "wan",
        fixed: "kind=vxlan bridge=br0",
        options: &[
            option(Required, "remote", &["192.0.2.2", "192.0.2.3", "192.0.2.2+192.0.2.4"]),
            option(Required, "vni", &["7", "8"]),
            option(Plain, "ttl", &["9", "10"]),
        ],
    },
    ModelObject {
        noun: "attach",
        name: "web",
        fixed: "link=net:shop address=10.0.0.5/24 ifname=eth1",
        options: &[
            INBOUND,
            OUTBOUND,
            option(Plain, "publish", &["8080:80/tcp", "8081:81/tcp", "8080:80/tcp+8082:82/tcp"]),
            option(Plain, "alias", &["www", "cart", "till+www"]),
            ATTACHMENT_MTU,
        ],
    },
    ModelObject {
        noun: "attach",
        name: "app",
        fixed: "link=net:lan address=10.1.0.5/24 ifname=eth1 no-probe",
        options: &[
            PORT_SECURITY,
            ROUTE,
            ATTACHMENT_MTU,
            option(Plain, "mac", &["02:00:00:00:00:03", "02:00:00:00:00:04"]),
        ],
    },
    ModelObject {
        noun: "attach",
        name: ADMINISTRATORS_ATTACHMENT,
        fixed: "link=net:lan address=10.1.0.6/24 ifname=eth1 no-probe",
        options: &[PORT_SECURITY, ROUTE],
    },
];

pub fn get_object(name: &str) -> &'static ModelObject {
    OBJECTS.iter().find(|object| object.name == name).unwrap()
}

/// The objects that `settings` has, in the order of their creation.
pub fn list_in_order(
    settings: &HostSettings,
) -> impl Iterator<Item = (&'static ModelObject, &Options)> {
    OBJECTS.iter().filter_map(|object| Some((object, settings.get(object.name)?)))
}

pub fn format_file(settings: &HostSettings) -> String {
    let mut file = json!({"version": 1, "name": "site"});
    for (object, options) in list_in_order(settings) {
        TestObjectSpec::parse(&object.format_spec(options), "").add_to_file(&mut file);
    }
    file.to_string()
}

impl ModelObject {
    pub fn is_guard(&self, key: &str, value: &str) -> bool {
        let mut options = self.options.iter();
        value != OFF && options.any(|option| option.key == key && option.kind == Guard)
    }

    pub fn are_only_network_guards(&self, options: &Options) -> bool {
        let mut named = options.iter();
        self.noun == "network"
            && !options.is_empty()
            && named.all(|(key, value)| *value == OFF || self.is_guard(key, value))
    }

    /// The command without the options that define the object.
    pub fn format_short_command(&self, options: &Options) -> String {
        Self { fixed: "", ..*self }.format_command(options)
    }

    pub fn format_command(&self, options: &Options) -> String {
        TestObjectSpec::parse(&self.format_spec(options), "").into_command()
    }

    fn format_spec(&self, options: &Options) -> String {
        let mut text = format!("{} {} {}", self.noun, self.name, self.fixed);
        for (key, value) in options {
            text += &match *value {
                ON => format!(" {key}"),
                OFF => format!(" no-{key}"),
                _ => format!(" {key}={value}"),
            };
        }
        text
    }

    /// Returns nothing if `export` lacks the object, and fails for a value that no request could have named.
    pub fn parse_export(&self, export: &Value) -> Result<Option<Options>, String> {
        let entry = match self.noun {
            "attach" => &export["attachments"][format!("netns:{}", self.name)][0],
            noun => &export[format!("{noun}s")][self.name],
        };
        if entry.is_null() {
            return Ok(None);
        }

        let mut options = Options::new();
        for ModelOption { key, values, .. } in self.options {
            let mut items = list_items(&entry[key]);
            if *key == "remote" {
                items.extend(list_items(&entry["peer"]));
            }
            items.sort();
            let text = items.join("+");

            if list_items(&entry[format!("no-{key}")]) == [ON] {
                options.insert(key, OFF);
            } else if let Some(value) = values.iter().find(|value| **value == text) {
                options.insert(key, value);
            } else if !text.is_empty() && *key != "mtu" {
                // `export` also shows an MTU that netpipe has chosen.
                return Err(format!("{} has --{key} {text}", self.name));
            }
        }
        Ok(Some(options))
    }
}

fn list_items(value: &Value) -> Vec<String> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().flat_map(list_items).collect(),
        Value::String(text) => vec![text.clone()],
        other => vec![other.to_string()],
    }
}
