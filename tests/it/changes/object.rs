//! An object of the table, as a command line and as part of a topology file.

use std::collections::BTreeMap;

use serde_json::{Value, json};

pub struct TestObjectSpec<'a> {
    /// `attach`, `bridge`, `network` or `tunnel`.
    pub noun: &'a str,
    name: &'a str,
    /// A flag has no values.
    options: BTreeMap<&'a str, Vec<&'a str>>,
}

impl<'a> TestObjectSpec<'a> {
    /// Reads `NOUN NAME OPTION…`. An option is `flag` or `key=value+value`. Those in `overrides` win, and `key=`
    /// removes one.
    pub fn parse(text: &'a str, overrides: &'a str) -> Self {
        let mut words = text.split_whitespace().chain(overrides.split_whitespace());
        let noun = words.next().unwrap();
        let name = words.next().unwrap();

        let mut options = BTreeMap::new();
        for word in words {
            match word.split_once('=') {
                None => options.insert(word, Vec::new()),
                Some((key, "")) => options.remove(key),
                Some((key, values)) => options.insert(key, values.split('+').collect()),
            };
        }
        Self { noun, name, options }
    }

    pub fn into_command(mut self) -> String {
        let mut take = |key| self.options.remove(key).unwrap_or_default().join(" ");
        let mut line = match self.noun {
            "attach" => format!("attach netns:{} {} {}", self.name, take("link"), take("address")),
            noun => format!("{noun} add {} {}", take("kind"), self.name),
        };

        for (key, values) in self.options {
            if values.is_empty() {
                line += &format!(" --{key}");
            }
            line.extend(values.iter().map(|value| format!(" --{key}={value}")));
        }
        line
    }

    pub fn add_to_file(self, file: &mut Value) {
        let mut entry = json!({});
        for (key, values) in self.options {
            entry[key] = match values[..] {
                [] => json!(true),
                [value] => json!(value),
                _ => json!(values),
            };
        }

        if self.noun == "attach" {
            entry["ifname"] = json!("eth1");
            file["attachments"][format!("netns:{}", self.name)] = json!([entry]);
        } else {
            file[format!("{}s", self.noun)][self.name] = entry;
        }
    }
}
