//! The keys that a topology file takes from the declared options of a command.

use clap::{Arg, Command};

use super::problem::Problems;
use super::reader::{Fields, Key};
use crate::options::{Given, Options, Source};
use netpipe_base::Result;

/// The options of `T`, prepared once for all mappings of a file.
pub(super) struct DeclaredKeys<T> {
    /// Each option, with the name of its field written with dashes.
    args: Vec<(Arg, String)>,
    defaults: Option<T>,
}

impl<T: Options + Clone> DeclaredKeys<T> {
    pub fn new() -> Self {
        let command = T::augment_args(Command::new("netpipe"));
        let with_field = |arg: &Arg| (arg.clone(), arg.get_id().as_str().replace('_', "-"));
        Self {
            args: command.get_arguments().map(with_field).collect(),
            defaults: Given::default().take().ok(),
        }
    }

    /// A list's field has the plural of its option, which is a key too.
    pub fn list_keys(&'static self) -> Vec<Key> {
        let keys = self.args.iter().map(|(arg, field)| {
            let name = arg.get_long().unwrap_or_default();
            let plural = match name {
                "in" | "out" => None,
                "remote" => Some("remotes"),
                _ => (field != name).then_some(field.as_str()),
            };
            Key { name, plural }
        });
        keys.collect()
    }

    /// Reads all options but the `special` ones, for which files have a syntax of their own.
    pub fn read_options(
        &self,
        found: &Fields<'_>,
        special: &[&str],
        problems: &mut Problems,
    ) -> Option<T> {
        let mut options = self.defaults.clone()?;
        for (arg, _) in &self.args {
            let key = arg.get_long().unwrap_or_default();
            if found.node(key).is_some() && !special.contains(&key) {
                let mut field = Field {
                    found,
                    arg,
                    key,
                    problems,
                };
                // After a mistake, which is in `problems`, the option keeps its default.
                let _ = options.set(arg, &mut field);
            }
        }
        Some(options)
    }
}

/// One key of a mapping. Its mistakes are added to `problems`.
struct Field<'a> {
    found: &'a Fields<'a>,
    arg: &'a Arg,
    key: &'a str,
    problems: &'a mut Problems,
}

impl Source for Field<'_> {
    type Error = ();

    fn switch(&mut self) -> Result<bool, ()> {
        Ok(self.found.flag(self.key, self.problems))
    }

    fn all<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<Vec<T>, ()> {
        Ok(match self.arg.get_value_delimiter() {
            Some(_) => self.found.several_parsed(self.key, self.problems, grammar),
            None => self.found.all_parsed(self.key, self.problems, grammar),
        })
    }

    fn one<T>(&mut self, grammar: fn(&str) -> Result<T>) -> Result<T, ()> {
        let Self {
            found,
            key,
            problems,
            ..
        } = self;
        let value = match *key {
            "in" | "out" => found.joined(key, ", ", problems, grammar),
            "trunk" => found.joined(key, ",", problems, grammar),
            _ => found.parsed(key, problems, grammar),
        };
        value.ok_or(())
    }
}
