//! The keys that a topology file takes from the declared options of a command.

use clap::{Arg, Command};

use super::field_reader::{AllowedYamlKey, MappingFields};
use super::problem::FileProblems;
use crate::options::{DriverOptions, OptionValueReader, SettableOptions};
use netpipe_base::Result;

/// The options of `T`, prepared once for all mappings of a file.
pub(super) struct CliOptionsAsYamlKeys<T> {
    /// Each option, with the name of its field written with dashes.
    args: Vec<(Arg, String)>,
    defaults: Option<T>,
}

impl<T: SettableOptions + Clone> CliOptionsAsYamlKeys<T> {
    pub fn new() -> Self {
        let command = T::augment_args(Command::new("netpipe"));
        let with_field = |arg: &Arg| (arg.clone(), arg.get_id().as_str().replace('_', "-"));
        Self {
            args: command.get_arguments().map(with_field).collect(),
            defaults: DriverOptions::default().take_options().ok(),
        }
    }

    /// A list's field has the plural of its option, which is a key too.
    pub fn list_keys(&'static self) -> Vec<AllowedYamlKey> {
        let keys = self.args.iter().map(|(arg, field)| {
            let name = arg.get_long().unwrap_or_default();
            let plural = match name {
                "in" | "out" => None,
                "remote" => Some("remotes"),
                _ => (field != name).then_some(field.as_str()),
            };
            AllowedYamlKey { name, plural }
        });
        keys.collect()
    }

    /// Reads all options but the `special` ones, for which files have a syntax of their own.
    pub fn read_options(
        &self,
        found: &MappingFields<'_>,
        special: &[&str],
        problems: &mut FileProblems,
    ) -> Option<T> {
        let mut options = self.defaults.clone()?;
        for (arg, _) in &self.args {
            let key = arg.get_long().unwrap_or_default();
            if found.value_node(key).is_some() && !special.contains(&key) {
                let mut field = YamlOptionValue {
                    found,
                    arg,
                    key,
                    problems,
                };
                // After a mistake, which is in `problems`, the option keeps its default.
                let _ = options.set_option(arg, &mut field);
            }
        }
        Some(options)
    }
}

/// One key of a mapping. Its mistakes are added to `problems`.
struct YamlOptionValue<'a> {
    found: &'a MappingFields<'a>,
    arg: &'a Arg,
    key: &'a str,
    problems: &'a mut FileProblems,
}

impl OptionValueReader for YamlOptionValue<'_> {
    type Error = ();

    fn read_flag(&mut self) -> Result<bool, ()> {
        Ok(self.found.parse_flag(self.key, self.problems))
    }

    fn read_list<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<Vec<T>, ()> {
        Ok(match self.arg.get_value_delimiter() {
            Some(_) => self
                .found
                .parse_comma_list_with(self.key, self.problems, grammar),
            None => self.found.parse_list_with(self.key, self.problems, grammar),
        })
    }

    fn read_single<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<T, ()> {
        let Self {
            found,
            key,
            problems,
            ..
        } = self;
        let value = match *key {
            "in" | "out" => found.parse_joined_list(key, ", ", problems, grammar),
            "trunk" => found.parse_joined_list(key, ",", problems, grammar),
            _ => found.parse_one_with(key, problems, grammar),
        };
        value.ok_or(())
    }
}
