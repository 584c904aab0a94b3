//! Renders the keys of a topology file as a JSON Schema, in draft 7, which all editors know.
//!
//! The schema accepts every file that the reader accepts. It checks keys, types and keywords, and
//! leaves the syntax of values and the rules between keys to the reader.

use serde_json::{Map, Value, json};

use super::allowed_keys::{AllowedYamlKey, ValueForm};

/// The schema's title, by which `netpipe setup` recognises the file as netpipe's.
pub const SCHEMA_TITLE: &str = "netpipe topology";

const DEFINITIONS_PATH: &str = "#/definitions/";

pub(super) fn render(top_level_keys: &[AllowedYamlKey]) -> String {
    let mut builder = SchemaBuilder::default();
    let mut schema = builder.describe_mapping(top_level_keys);
    // A section's usual name is its plural.
    for section in top_level_keys.iter().filter(|key| key.plural.is_some()) {
        schema["properties"][section.name]["doNotSuggest"] = json!(true);
    }

    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!(SCHEMA_TITLE);
    schema["description"] =
        json!("The networks, links and attachments of a host, for `netpipe apply`");
    schema["definitions"] = builder.definitions.into();
    format!("{schema:#}\n")
}

#[derive(Default)]
struct SchemaBuilder {
    definitions: Map<String, Value>,
}

impl SchemaBuilder {
    fn describe_mapping(&mut self, keys: &[AllowedYamlKey]) -> Value {
        let mut properties = Map::new();
        for key in keys {
            let mut property = self.describe_value(&key.form);
            property["description"] = json!(key.help);
            for spelling in key.plural.into_iter().chain([key.name]) {
                properties.insert(spelling.to_owned(), property.clone());
            }
        }

        let mut schema = json!({ "properties": properties, "additionalProperties": false });
        let required_keys = keys.iter().filter(|key| key.is_required);
        let required_names = Vec::from_iter(required_keys.map(|key| key.name));
        if required_names.is_empty() {
            schema["type"] = json!(["object", "null"]);
        } else {
            schema["type"] = json!("object");
            schema["required"] = json!(required_names);
        }
        schema
    }

    /// yaml-language-server suggests the values of `enum`, `const` and the type `boolean`. So
    /// spellings that are merely accepted are written with `pattern` or `not`.
    fn describe_value(&mut self, form: &ValueForm) -> Value {
        match form {
            ValueForm::Flag => {
                let flag = json!({
                    "type": ["boolean", "string"],
                    "pattern": "^(true|True|TRUE|false|False|FALSE)$",
                    "patternErrorMessage": "Expected true or false.",
                });
                self.define("flag", flag)
            }
            ValueForm::Text => self.define("text", json!({ "type": ["string", "number"] })),
            ValueForm::Name => {
                let text = self.describe_value(&ValueForm::Text);
                let boolean = json!({ "not": { "not": { "type": "boolean" } } });
                self.define("name", json!({ "anyOf": [text, boolean] }))
            }
            ValueForm::FlagOrText => {
                self.define("flag-or-text", json!({ "type": ["boolean", "string", "number"] }))
            }
            ValueForm::Keyword(words) => {
                let any_case = json!({ "type": "string", "pattern": match_in_any_case(words) });
                json!({ "anyOf": [{ "enum": words }, any_case] })
            }
            ValueForm::Number(number) => {
                let quoted = json!({ "type": "string", "pattern": format!("^{number}$") });
                json!({ "anyOf": [{ "const": number }, quoted] })
            }
            ValueForm::Mapping(name, keys) => {
                let mapping = self.describe_mapping(keys);
                self.define(name, mapping)
            }
            ValueForm::ByName(entry) => {
                json!({ "type": "object", "additionalProperties": self.describe_value(entry) })
            }
            ValueForm::Section(entry) => {
                let entry = self.describe_value(entry);
                json!({ "type": ["object", "null"], "additionalProperties": entry })
            }
            ValueForm::List(item) => json!({ "type": "array", "items": self.describe_value(item) }),
            ValueForm::OneOrList(item) => self.describe_one_or_list(item),
            ValueForm::Either(forms) => {
                json!({ "anyOf": forms.each_ref().map(|form| self.describe_value(form)) })
            }
        }
    }

    fn describe_one_or_list(&mut self, item: &ValueForm) -> Value {
        let item = self.describe_value(item);
        let schema = json!({ "anyOf": [item, { "type": "array", "items": item }] });
        match item["$ref"].as_str().and_then(|path| path.strip_prefix(DEFINITIONS_PATH)) {
            Some(item_name) => self.define(&format!("{item_name}-or-list"), schema),
            None => schema,
        }
    }

    /// Returns a reference to the new definition.
    fn define(&mut self, name: &str, schema: Value) -> Value {
        self.definitions.insert(name.to_owned(), schema);
        json!({ "$ref": format!("{DEFINITIONS_PATH}{name}") })
    }
}

/// Returns a regular expression for the words. Those of JSON Schema have no flag to ignore case.
fn match_in_any_case(words: &[&str]) -> String {
    let match_char = |c: char| match c {
        '0'..='9' => c.to_string(),
        'a'..='z' | 'A'..='Z' => format!("[{}{}]", c.to_ascii_lowercase(), c.to_ascii_uppercase()),
        _ => format!("[{c}]"),
    };
    let match_word = |word: &&str| word.chars().map(match_char).collect::<String>();
    format!("^({})$", Vec::from_iter(words.iter().map(match_word)).join("|"))
}

#[cfg(test)]
mod tests;
