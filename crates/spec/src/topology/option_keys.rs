//! Lets a topology file use a command's options as its keys. The keys come from clap's definition,
//! and the values go through the same parsers, so a new option works in files without further code.

use clap::{Arg, Command};

use super::field_reader::{AllowedYamlKey, MappingFields};
use super::problem::FileProblems;
use crate::options::{DriverOptions, OptionValueReader, SettableOptions};
use netpipe_base::Result;

/// The command-line options of `T` as YAML keys, prepared once and reused for all mappings.
pub(super) struct CliOptionsAsYamlKeys<T> {
    args: Vec<OptionField>,
    /// The options with nothing given. `None` if clap cannot parse an empty command line for `T`.
    defaults: Option<T>,
}

/// A command-line option, with the name of its struct field in kebab case.
struct OptionField {
    arg: Arg,
    field: String,
}

impl<T: SettableOptions + Clone> CliOptionsAsYamlKeys<T> {
    pub fn new() -> Self {
        let command = T::augment_args(Command::new("netpipe"));
        let with_field = |arg: &Arg| OptionField {
            arg: arg.clone(),
            field: arg.get_id().as_str().replace('_', "-"),
        };
        Self {
            args: command.get_arguments().map(with_field).collect(),
            // `DriverOptions` builds a `T` from a container engine's key-value options. Without
            // any, each field gets the value of its environment variable, or its default.
            defaults: DriverOptions::default().take_options().ok(),
        }
    }

    /// Returns the options' names as allowed keys. If an option's struct field has another name, as
    /// `routes` has for `--route`, that name is accepted as the key's plural. `in`, `out` and
    /// `remote` are exceptions.
    pub fn list_keys(&'static self) -> Vec<AllowedYamlKey> {
        self.args
            .iter()
            .map(|OptionField { arg, field }| {
                let name = arg.get_long().unwrap_or_default();
                let plural = match name {
                    // The fields of `--in` and `--out` are named `inbound` and `outbound`, which
                    // are not plurals.
                    "in" | "out" => None,
                    // The field of `--remote` has a singular name, although it holds several
                    // values.
                    "remote" => Some("remotes"),
                    _ => (field != name).then_some(field.as_str()),
                };
                AllowedYamlKey { name, plural }
            })
            .collect()
    }

    /// Reads all options from a mapping, except the keys in `skipped_keys`, which have their own
    /// syntax in files. An invalid value adds a problem, but does not make the result `None`.
    pub fn read_options(
        &self,
        fields: &MappingFields<'_>,
        skipped_keys: &[&str],
        problems: &mut FileProblems,
    ) -> Option<T> {
        let mut options = self.defaults.clone()?;
        for OptionField { arg, .. } in &self.args {
            let key = arg.get_long().unwrap_or_default();
            if fields.value_node(key).is_some() && !skipped_keys.contains(&key) {
                let mut reader = YamlOptionValue { fields, arg, key, problems };
                // On an error, the reader has added a problem, and the option keeps its default.
                let _ = options.set_option(arg, &mut reader);
            }
        }
        Some(options)
    }
}

struct YamlOptionValue<'a> {
    fields: &'a MappingFields<'a>,
    arg: &'a Arg,
    key: &'a str,
    problems: &'a mut FileProblems,
}

impl OptionValueReader for YamlOptionValue<'_> {
    type Error = ();

    fn read_flag(&mut self) -> Result<bool, ()> {
        Ok(self.fields.parse_flag(self.key, self.problems))
    }

    fn read_list<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<Vec<T>, ()> {
        Ok(match self.arg.get_value_delimiter() {
            Some(_) => self.fields.parse_comma_list_with(self.key, self.problems, parse),
            None => self.fields.parse_list_with(self.key, self.problems, parse),
        })
    }

    fn read_single<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<T, ()> {
        let Self { fields, key, problems, .. } = self;
        // An access list or a trunk is one value, but may be written as a YAML list of its entries.
        // The entries are joined with the separator that netpipe uses when it prints the value.
        let value = match *key {
            "in" | "out" => fields.parse_joined_list(key, ", ", problems, parse),
            "trunk" => fields.parse_joined_list(key, ",", problems, parse),
            _ => fields.parse_one_with(key, problems, parse),
        };
        value.ok_or(())
    }
}
