//! The three rules of docs/changes.md, as a model that shares no code with netpipe.

use std::collections::BTreeMap;

use super::objects::{ADMINISTRATORS_ATTACHMENT, HostSettings, OFF, Options, get_object};

#[derive(Debug, Clone)]
pub enum Action {
    Command {
        name: &'static str,
        options: Options,
        is_exact: bool,
    },
    Detach(&'static str),
    Apply {
        file: HostSettings,
        prunes: bool,
    },
    /// `docker compose up`, with a hook for each object.
    Up(HostSettings),
}

/// An object is in the file or has a hook, never both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Author {
    Command,
    File,
    Hook,
    /// A command and the file or hook have named the same value. The rules let either own it.
    Both,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostModel {
    pub settings: HostSettings,
    /// The author of each option in `settings`, by object and option.
    authors: BTreeMap<(&'static str, &'static str), Author>,
    creators: BTreeMap<&'static str, Author>,
}

impl HostModel {
    /// Whether the three rules alone decide the action. They do not say who owns an attachment that a command creates
    /// before its file does, and a hook's bridge, tunnel or network becomes shared once a command asks for more than guards.
    pub fn covers(&self, action: &Action) -> bool {
        match action {
            Action::Command { name, options, is_exact } => {
                let Some(creator) = self.creators.get(name) else {
                    return *name == ADMINISTRATORS_ATTACHMENT;
                };
                let object = get_object(name);
                *creator != Author::Hook
                    || object.noun == "attach"
                    || !is_exact && object.are_only_network_guards(options)
            }
            Action::Detach(name) => self.settings.contains_key(name),
            Action::Apply { .. } | Action::Up(_) => true,
        }
    }

    /// The guards for which netpipe must refuse the action.
    pub fn list_unnamed_guards(&self, action: &Action) -> Vec<&'static str> {
        let Action::Command { name, options, is_exact: true } = action else {
            return Vec::new();
        };
        let mut omitted = self.list_omitted(name, options);
        omitted.retain(|key| self.has_guard(name, key));
        omitted
    }

    pub fn has_guard(&self, name: &str, key: &str) -> bool {
        let value = self.settings.get(name).and_then(|options| options.get(key));
        value.is_some_and(|value| get_object(name).is_guard(key, value))
    }

    /// The hosts that the action may leave if it succeeds. None, if it must be refused.
    pub fn predict(&self, action: &Action) -> Vec<Self> {
        if !self.list_unnamed_guards(action).is_empty() {
            return Vec::new();
        }

        let mut next = self.clone();
        match action {
            Action::Command { name, options, is_exact } => {
                next.set_options(name, options, Author::Command);
                if *is_exact {
                    for key in self.list_omitted(name, options) {
                        next.remove_option(name, key);
                    }
                }
            }
            Action::Detach(name) => next.remove_object(name),
            Action::Apply { file, prunes: false } => next.set_objects(file, Author::File),
            Action::Apply { file, prunes: true } => return next.declare(file, Author::File),
            Action::Up(hooks) => return next.declare(hooks, Author::Hook),
        }
        vec![next]
    }

    /// A file resets all omitted options but others' guards. A hook resets only what it has set.
    fn declare(mut self, declared: &HostSettings, author: Author) -> Vec<Self> {
        self.set_objects(declared, author);
        for (name, creator) in self.creators.clone() {
            if creator == author && !declared.contains_key(name) {
                self.remove_object(name);
            }
        }

        let mut undecided = Vec::new();
        for (name, options) in declared {
            for key in self.list_omitted(name, options) {
                let is_reset = author == Author::File && !self.has_guard(name, key);
                match self.authors[&(*name, key)] {
                    Author::Command if !is_reset => {}
                    Author::Both if !is_reset => undecided.push((name, key)),
                    _ => self.remove_option(name, key),
                }
            }
        }

        let mut hosts = vec![self];
        for (name, key) in undecided {
            for mut host in hosts.clone() {
                host.remove_option(name, key);
                hosts.push(host);
            }
        }
        hosts
    }

    fn list_omitted(&self, name: &str, named: &Options) -> Vec<&'static str> {
        let keys = self.settings.get(name).into_iter().flat_map(Options::keys);
        keys.copied().filter(|key| !named.contains_key(key)).collect()
    }

    fn set_objects(&mut self, objects: &HostSettings, author: Author) {
        for (name, options) in objects {
            self.set_options(name, options, author);
        }
    }

    fn set_options(&mut self, name: &'static str, options: &Options, author: Author) {
        self.creators.entry(name).or_insert(author);
        self.settings.entry(name).or_default();

        for (&key, &value) in options {
            // An attachment's `--no-port-security` is a setting, because it overrides the network's.
            let is_exemption = key == "port-security" && get_object(name).noun == "attach";
            if value == OFF && !is_exemption {
                self.remove_option(name, key);
                continue;
            }

            let former = self.settings.entry(name).or_default().insert(key, value);
            let is_shared = former == Some(value) && self.authors[&(name, key)] != author;
            self.authors.insert((name, key), if is_shared { Author::Both } else { author });
        }
    }

    fn remove_option(&mut self, name: &'static str, key: &'static str) {
        self.settings.entry(name).or_default().remove(key);
        self.authors.remove(&(name, key));
    }

    fn remove_object(&mut self, name: &str) {
        self.settings.remove(name);
        self.creators.remove(name);
        self.authors.retain(|(object, _), _| *object != name);
    }
}
