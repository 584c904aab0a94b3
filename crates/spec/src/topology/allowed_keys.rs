//! Declares a key of a topology file. The reader and the JSON Schema use the same lists of keys.

use std::sync::LazyLock;

/// The keys allowed in one kind of mapping, computed on first use.
pub(super) type AllowedYamlKeys = LazyLock<Vec<AllowedYamlKey>>;

#[derive(Debug, Clone)]
pub(super) struct AllowedYamlKey {
    /// For a key that mirrors a command-line option, the option's long name.
    pub name: &'static str,
    /// An alternative plural spelling, for a key that may have several values.
    pub plural: Option<&'static str>,
    pub form: ValueForm,
    pub help: String,
    /// Whether the reader demands the key, whatever other keys the mapping has.
    pub is_required: bool,
}

impl AllowedYamlKey {
    /// `spellings` is `NAME` or `NAME/PLURAL`.
    pub fn optional(spellings: &'static str, form: ValueForm, help: &str) -> Self {
        let (name, plural) = match spellings.split_once('/') {
            Some((name, plural)) => (name, Some(plural)),
            None => (spellings, None),
        };
        Self { name, plural, form, help: help.to_owned(), is_required: false }
    }

    pub fn required(spellings: &'static str, form: ValueForm, help: &str) -> Self {
        Self { is_required: true, ..Self::optional(spellings, form, help) }
    }
}

/// The YAML types that a key's value may have. The syntax of a text is left to the key's parser.
#[derive(Debug, Clone)]
pub(super) enum ValueForm {
    Flag,
    /// A string or a number.
    Text,
    /// Any scalar, because `true` and `false` are names too.
    Name,
    FlagOrText,
    /// One of these words, in upper or lower case.
    Keyword(Vec<&'static str>),
    /// This number, with or without quotes.
    Number(u32),
    /// A mapping with these keys. The text names its definition in the schema.
    Mapping(&'static str, &'static AllowedYamlKeys),
    /// A mapping whose keys the user chooses.
    ByName(Box<Self>),
    /// The same, or null.
    Section(Box<Self>),
    List(Box<Self>),
    OneOrList(Box<Self>),
    Either(Box<[Self; 2]>),
}

impl ValueForm {
    pub fn by_name(self) -> Self {
        Self::ByName(Box::new(self))
    }

    pub fn section(self) -> Self {
        Self::Section(Box::new(self))
    }

    pub fn list(self) -> Self {
        Self::List(Box::new(self))
    }

    pub fn one_or_list(self) -> Self {
        Self::OneOrList(Box::new(self))
    }

    pub fn or(self, other: Self) -> Self {
        Self::Either(Box::new([self, other]))
    }
}

/// Gives the key `name` another form, for an option that has its own syntax in files.
pub(super) fn replace_form(keys: &mut [AllowedYamlKey], name: &str, form: ValueForm) {
    if let Some(key) = keys.iter_mut().find(|key| key.name == name) {
        key.form = form;
    }
}
