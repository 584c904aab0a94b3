//! Lets a topology file use a command's options as its keys. The keys come from clap's definition,
//! and the values go through the same parsers, so a new option works in files without further code.

use clap::{Arg, Command};

use super::allowed_keys::{AllowedYamlKey, ValueForm};
use super::field_reader::MappingFields;
use super::problem::FileProblems;
use crate::list_option_keywords;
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
                let help = arg.get_help().map_or_default(ToString::to_string);
                AllowedYamlKey { name, plural, form: self.find_form(arg), help, is_required: false }
            })
            .collect()
    }

    fn find_form(&self, arg: &Arg) -> ValueForm {
        let mut probe = FormProbe { arg, form: ValueForm::Name };
        if let Some(mut options) = self.defaults.clone() {
            let _ = options.set_option(arg, &mut probe);
        }
        probe.form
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
        let value = match find_entry_separator(key) {
            Some(separator) => {
                fields.parse_yaml_list_as_joined_text(key, separator, problems, parse)
            }
            None => fields.parse_one_with(key, problems, parse),
        };
        value.ok_or(())
    }
}

/// An access list or a trunk is one value, but may be written as a YAML list of its entries. For
/// their keys, returns the separator that netpipe uses when it prints the value.
fn find_entry_separator(key: &str) -> Option<&'static str> {
    match key {
        "in" | "out" => Some(", "),
        "trunk" => Some(","),
        _ => None,
    }
}

/// Reads no value, but notes the form in which `YamlOptionValue` would accept one.
struct FormProbe<'a> {
    arg: &'a Arg,
    form: ValueForm,
}

impl FormProbe<'_> {
    fn find_scalar_form(&self, accepts_true: bool) -> ValueForm {
        match list_option_keywords(self.arg) {
            Some(words) => ValueForm::Keyword(words),
            None if !accepts_true => ValueForm::Text,
            None if self.arg.is_require_equals_set() => ValueForm::FlagOrText,
            None => ValueForm::Name,
        }
    }
}

impl OptionValueReader for FormProbe<'_> {
    type Error = ();

    fn read_flag(&mut self) -> Result<bool, ()> {
        self.form = ValueForm::Flag;
        Err(())
    }

    fn read_list<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<Vec<T>, ()> {
        self.form = self.find_scalar_form(parse("true").is_ok()).one_or_list();
        Err(())
    }

    fn read_single<T>(&mut self, parse: fn(&str) -> Result<T>) -> Result<T, ()> {
        let form = self.find_scalar_form(parse("true").is_ok());
        let has_entries = self.arg.get_long().and_then(find_entry_separator).is_some();
        self.form = if has_entries { form.one_or_list() } else { form };
        Err(())
    }
}
