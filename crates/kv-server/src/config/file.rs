//! Parses etcd's YAML configuration file, for `netpipe kv serve --config-file`.
//!
//! The file is translated into the flags that it stands for, so that the server has one form of
//! configuration. The format is defined by etcd's `server/embed/config.go`.

use saphyr_parser::{Event, Parser};

use super::RawFlags;
use netpipe_base::{Error, Result, escape_and_truncate};
use netpipe_store::server_flags::{self, FlagValueKind};

/// The keys whose values are durations. In etcd's file, a bare number means nanoseconds.
const DURATION_KEYS: [&str; 7] = [
    "grpc-keepalive-min-time",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "watch-progress-notify-interval",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "corrupt-check-time",
];

pub fn parse_etcd_yaml_to_flags(text: &str) -> Result<RawFlags> {
    let mut parser = ConfigFileParser::default();
    for event in Parser::new_from_str(text) {
        let (event, span) = event.map_err(|cause| {
            Error::usage("the configuration file is not YAML").with_cause(cause)
        })?;
        parser
            .handle_yaml_event(&event)
            .map_err(|error| error.with_prefix(&format!("line {}", span.start.line())))?;
    }
    Ok(parser.flags)
}

#[derive(Default)]
struct ConfigFileParser {
    flags: RawFlags,
    /// The names of the open YAML mappings; the top level has the empty name.
    sections: Vec<String>,
    /// The key whose value comes next; `None` if the next scalar is a key.
    key: Option<String>,
    /// The items so far of the YAML sequence being parsed; `None` outside a sequence.
    list: Option<Vec<String>>,
}

impl ConfigFileParser {
    fn handle_yaml_event(&mut self, event: &Event<'_>) -> Result<()> {
        match event {
            Event::MappingStart(..) => {
                let section = self.key.take().unwrap_or_default();
                // A section cannot be nested in another section or in a list.
                let is_inside_section = self.sections.len() > 1;
                if is_inside_section || self.list.is_some() {
                    return Err(Error::usage(format!(
                        "`{}` has no sections",
                        escape_and_truncate(&section)
                    )));
                }
                self.sections.push(section);
            }
            Event::MappingEnd => {
                self.sections.pop();
            }
            Event::SequenceStart(..) => self.list = Some(Vec::new()),
            Event::SequenceEnd => {
                let list = self.list.take().unwrap_or_default();
                self.set_flag_value(&list.join(","))?;
            }
            Event::Scalar(value, ..) => self.store_yaml_scalar_as_key_or_value(value)?,
            Event::Alias(_) => return Err(Error::usage("aliases are not supported")),
            _ => {}
        }
        Ok(())
    }

    fn store_yaml_scalar_as_key_or_value(&mut self, text: &str) -> Result<()> {
        if let Some(list) = &mut self.list {
            list.push(text.to_owned());
        } else if self.key.is_some() {
            self.set_flag_value(text)?;
        } else {
            self.key = Some(text.to_owned());
        }
        Ok(())
    }

    fn set_flag_value(&mut self, value: &str) -> Result<()> {
        let key = self.key.take().unwrap_or_default();
        let section = self.sections.last().map_or("", String::as_str);
        let name = key_to_flag_name(section, &key)?;
        let flag =
            server_flags::find_flag_definition(&name).ok_or_else(|| unknown_key_error(&key))?;

        let is_switch = flag.kind == FlagValueKind::Switch;
        let is_bare_duration = DURATION_KEYS.contains(&flag.name) && value.parse::<u64>().is_ok();
        let value = match value {
            // YAML's null becomes an empty value, which leaves the flag at its default.
            "~" | "null" => "",
            _ if is_bare_duration => &format!("{value}ns"),
            // etcd's parser also accepts these YAML 1.1 spellings of booleans.
            "yes" | "Yes" | "YES" | "on" | "On" | "ON" if is_switch => "true",
            "no" | "No" | "NO" | "off" | "Off" | "OFF" if is_switch => "false",
            _ => value,
        };

        self.flags.insert(flag.name, value.to_owned());
        Ok(())
    }
}

/// Returns the name of the flag that `key` in `section` sets. The top level is the section `""`.
fn key_to_flag_name(section: &str, key: &str) -> Result<String> {
    Ok(match (section, key) {
        ("client-transport-security", "allowed-hostname") => "client-cert-allowed-hostname".into(),
        ("peer-transport-security", "allowed-cn" | "allowed-hostname") => {
            format!("peer-cert-{key}")
        }
        ("peer-transport-security", _) => format!("peer-{key}"),
        ("" | "client-transport-security", _) => key.to_owned(),
        _ => return Err(unknown_key_error(section)),
    })
}

fn unknown_key_error(key: &str) -> Error {
    Error::usage(format!(
        "unknown key `{}` for an etcd configuration file",
        escape_and_truncate(key)
    ))
}

#[cfg(test)]
mod tests {
    use super::parse_etcd_yaml_to_flags;

    #[test]
    fn yaml_keys_become_flags() {
        let flags = parse_etcd_yaml_to_flags(
            "# a comment\nname: 'a'\nsnapshot-count: 5000\nlisten-client-urls: http://127.0.0.1:1\n\
             corrupt-check-time: 1000000000\ncipher-suites: [x, y]\nwal-dir:\n\
             client-transport-security:\n  cert-file: c.pem\n  client-cert-auth: yes\n\
             peer-transport-security:\n  cert-file: p.pem\n  allowed-cn: [one, two]\nlog-level: debug\n",
        )
        .unwrap();

        for (name, value) in [
            ("name", "a"),
            ("snapshot-count", "5000"),
            ("listen-client-urls", "http://127.0.0.1:1"),
            ("corrupt-check-time", "1000000000ns"),
            ("cipher-suites", "x,y"),
            ("cert-file", "c.pem"),
            ("client-cert-auth", "true"),
            ("peer-cert-file", "p.pem"),
            ("peer-cert-allowed-cn", "one,two"),
            ("log-level", "debug"),
        ] {
            assert_eq!(flags.get(name).map(String::as_str), Some(value), "{name}");
        }
    }

    #[test]
    fn invalid_files_are_rejected() {
        // An unknown key, too deep nesting, an alias, invalid YAML, and an unknown section.
        for text in ["nme: a", "name: {a: {b: c}}", "name: *a", "name: [", "x-security:\n  a: b"] {
            assert!(parse_etcd_yaml_to_flags(text).is_err(), "{text}");
        }
    }
}
