//! The common part of the grammars in this module.

use std::fmt::Display;
use std::str::FromStr;

use crate::escape_and_truncate;
use netpipe_base::Error;

/// The error for a text that is not what it should be: `what`, with an article.
pub fn invalid_value_error(text: &str, what: impl Display, hint: impl Into<String>) -> Error {
    Error::usage(format!("`{}` is not {what}", escape_and_truncate(text))).with_hint(hint)
}

/// A number in digits alone: neither a sign nor a blank.
pub fn parse_digits_only_number<T: FromStr>(text: &str) -> Option<T> {
    let good = text.bytes().all(|byte| byte.is_ascii_digit());
    good.then(|| text.parse().ok()).flatten()
}

/// Things with commas between them.
pub fn join_with_commas<T: Display>(all: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<_> = all.into_iter().map(|one| one.to_string()).collect();
    texts.join(", ")
}

/// Values as one word, for a table's cell or a variable: separated by commas, `-` for none.
pub fn comma_list_or_dash<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
    if texts.is_empty() {
        "-".into()
    } else {
        texts.join(",")
    }
}

/// The first that is the same as one before it.
pub fn first_duplicate<T: PartialEq>(all: impl IntoIterator<Item = T>) -> Option<T> {
    let mut seen = Vec::new();
    for one in all {
        if seen.contains(&one) {
            return Some(one);
        }
        seen.push(one);
    }
    None
}

/// The name that somebody means who writes another: one with a letter wrong, or two if it is
/// longer, or one that has it as a part, as `shop-web-1` has `web`.
pub fn find_similar_name<'n>(
    word: &str,
    names: impl IntoIterator<Item = &'n str>,
) -> Option<&'n str> {
    const NAME_SEPARATORS: [char; 3] = ['-', '_', '.'];
    const MAX_NAME_BYTES: usize = 64;
    if word.len() > MAX_NAME_BYTES {
        return None;
    }
    let word = word.to_lowercase();
    let wrong = |name: &str| {
        let name = name.to_lowercase();
        if name.split(NAME_SEPARATORS).any(|part| part == word) && name != word {
            1
        } else {
            strsim::osa_distance(&word, &name)
        }
    };
    let short = names
        .into_iter()
        .filter(|name| name.len() <= MAX_NAME_BYTES);
    let scored = short.map(|name| (wrong(name), name));
    let near = scored.filter(|(wrong, _)| *wrong <= 1 + usize::from(word.len() > 4));
    near.min().map(|(_, name)| name)
}

/// Whether a name has 1 to `longest` letters, digits and `signs`, of which it may start with
/// those in `first`.
pub fn is_valid_name(text: &str, longest: usize, first: &str, signs: &str) -> bool {
    let is_one = |c: char, signs: &str| c.is_ascii_alphanumeric() || signs.contains(c);
    text.len() <= longest
        && text.starts_with(|c| is_one(c, first))
        && text.chars().all(|c| is_one(c, signs))
}

/// Makes a type travel through serde as the text its `Display` writes and its
/// `FromStr` reads, so that records hold the same spelling as the command line.
macro_rules! serde_as_text {
    ($type:ty) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.collect_str(self)
            }
        }
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(input)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

/// A time in whole seconds: a bare number, or with units as `90s`, `5m` or `1h30m`.
pub fn parse_duration_as_seconds(text: &str) -> Option<u32> {
    let with_units = || {
        let time = netpipe_base::duration::parse(text)?;
        let whole = time.subsec_nanos() == 0;
        whole.then(|| time.as_secs().try_into().ok()).flatten()
    };
    parse_digits_only_number(text).or_else(with_units)
}

/// A number type with its bounds, what it is called, and what to write; and what reads it, if
/// that is more than digits.
macro_rules! bounded_number_type {
    ($(#[$doc:meta])* $name:ident($of:ty), $bounds:expr, $what:expr, $hint:expr) => {
        bounded_number_type! {
            $(#[$doc])* $name($of), $bounds, $what, $hint, $crate::grammar::parse_digits_only_number
        }
    };
    (
        $(#[$doc:meta])*
        $name:ident($of:ty), $bounds:expr, $what:expr, $hint:expr, $read:path
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $of);

        impl std::str::FromStr for $name {
            type Err = netpipe_base::Error;

            fn from_str(text: &str) -> netpipe_base::Result<Self> {
                $read(text)
                    .filter(|number| ($bounds).contains(number))
                    .map(Self)
                    .ok_or_else(|| $crate::grammar::invalid_value_error(text, $what, $hint))
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                self.0.fmt(f)
            }
        }

        $crate::grammar::serde_as_text!($name);
    };
}

/// A type for validated texts. With only its name, it needs its own `FromStr`; otherwise it takes a check, what such a
/// text is called, and a hint.
macro_rules! validated_string_type {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(String);

        impl $name {
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.0)
            }
        }

        $crate::grammar::serde_as_text!($name);
    };
    ($(#[$doc:meta])* $name:ident, $is_good:expr, $what:expr, $hint:expr) => {
        validated_string_type! { $(#[$doc])* $name }

        impl std::str::FromStr for $name {
            type Err = netpipe_base::Error;

            fn from_str(text: &str) -> netpipe_base::Result<Self> {
                let is_good: fn(&str) -> bool = $is_good;
                match is_good(text) {
                    true => Ok(Self(text.to_owned())),
                    false => Err($crate::grammar::invalid_value_error(text, $what, $hint)),
                }
            }
        }
    };
}

/// An enum whose variants are written as words. With only its name, it needs its own `FromStr`; otherwise it takes what
/// such a word is called, and a hint.
macro_rules! keyword_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$of:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$of])* $variant,)+
        }

        impl $name {
            /// All of them, in the order that help lists them.
            pub const ALL: [Self; [$($word),+].len()] = [$(Self::$variant),+];

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        $crate::grammar::serde_as_text!($name);
    };
    ($(#[$doc:meta])* $name:ident, $what:expr, $hint:expr, $variants:tt) => {
        keyword_enum! { $(#[$doc])* $name $variants }

        impl std::str::FromStr for $name {
            type Err = netpipe_base::Error;

            fn from_str(text: &str) -> netpipe_base::Result<Self> {
                let found = Self::ALL.into_iter().find(|one| one.as_str().eq_ignore_ascii_case(text));
                found.ok_or_else(|| $crate::grammar::invalid_value_error(text, $what, $hint))
            }
        }
    };
}

pub(crate) use {bounded_number_type, keyword_enum, serde_as_text, validated_string_type};
