//! The building blocks that the parsers of this crate share.

use std::fmt::Display;
use std::str::FromStr;

use crate::escape_and_truncate;
use netpipe_base::Error;

// The limits within which `find_similar_name` suggests a name.
const MAX_SUGGESTED_NAME_BYTES: usize = 64;
const MAX_SHORT_INPUT_BYTES: usize = 4;
const MAX_EDITS_FOR_SHORT_INPUT: usize = 1;
const MAX_EDITS_FOR_LONG_INPUT: usize = 2;

/// Builds the usage error for invalid input. `expected` names what `text` should have been, with an
/// article, such as "a subnet".
pub fn invalid_value_error(text: &str, expected: impl Display, hint: impl Into<String>) -> Error {
    Error::usage(format!("`{}` is not {expected}", escape_and_truncate(text))).with_hint(hint)
}

/// Parses a number that consists only of digits, with no sign or whitespace.
pub fn parse_digits_only_number<T: FromStr>(text: &str) -> Option<T> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

pub fn join_with_commas<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(", ")
}

/// Joins the values with commas and no spaces, for a table cell or an environment variable. Returns
/// `-` if there are no values.
pub fn comma_list_or_dash<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
    let texts: Vec<_> = values.into_iter().map(|value| value.to_string()).collect();
    if texts.is_empty() { "-".into() } else { texts.join(",") }
}

pub fn first_duplicate<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Option<T> {
    let mut seen = Vec::new();
    for item in items {
        if seen.contains(&item) {
            return Some(item);
        }
        seen.push(item);
    }
    None
}

/// Returns the name that the user most likely meant by `input`, for a "did you mean" hint. Case is
/// ignored. A name matches if it is at most one edit away from the input (two edits for inputs over
/// four bytes). It also matches if the input is one of its words, such as `web` in `shop-web-1`.
pub fn find_similar_name<'n>(
    input: &str,
    names: impl IntoIterator<Item = &'n str>,
) -> Option<&'n str> {
    if input.len() > MAX_SUGGESTED_NAME_BYTES {
        return None;
    }

    let input = input.to_lowercase();
    let max_distance = if input.len() > MAX_SHORT_INPUT_BYTES {
        MAX_EDITS_FOR_LONG_INPUT
    } else {
        MAX_EDITS_FOR_SHORT_INPUT
    };

    // Pairs are compared by distance first, so `min` finds the closest name, and the alphabet
    // settles a tie.
    let (distance, closest_name) = names
        .into_iter()
        .filter(|name| name.len() <= MAX_SUGGESTED_NAME_BYTES)
        .map(|name| (edit_distance_to_name(&input, name), name))
        .min()?;
    (distance <= max_distance).then_some(closest_name)
}

/// Returns the number of edits between `lowercase_input` and `name`, ignoring the name's case. An
/// input that is one of several words of the name counts as a single edit.
fn edit_distance_to_name(lowercase_input: &str, name: &str) -> usize {
    const WORD_SEPARATORS: [char; 3] = ['-', '_', '.'];
    const DISTANCE_OF_WORD_MATCH: usize = 1;

    let name = name.to_lowercase();
    // An exact match is excluded here, so that it keeps its distance of 0.
    let is_word_of_name =
        name != lowercase_input && name.split(WORD_SEPARATORS).any(|word| word == lowercase_input);
    if is_word_of_name {
        DISTANCE_OF_WORD_MATCH
    } else {
        strsim::osa_distance(lowercase_input, &name)
    }
}

/// Returns whether `text` has 1 to `max_length` characters, all of them ASCII letters, digits or in
/// `symbols`. The first character must be a letter, a digit or in `first_symbols`.
pub fn is_valid_name(text: &str, max_length: usize, first_symbols: &str, symbols: &str) -> bool {
    let is_allowed =
        |c: char, allowed_symbols: &str| c.is_ascii_alphanumeric() || allowed_symbols.contains(c);
    text.len() <= max_length
        && text.starts_with(|c| is_allowed(c, first_symbols))
        && text.chars().all(|c| is_allowed(c, symbols))
}

/// Parses a duration into whole seconds. Accepts a bare number, or units as in `90s`, `5m` or
/// `1h30m`.
pub fn parse_duration_as_seconds(text: &str) -> Option<u32> {
    if let Some(seconds) = parse_digits_only_number(text) {
        return Some(seconds);
    }

    // The text has units. A duration with a fraction of a second is refused rather than rounded.
    let duration = netpipe_base::duration::parse(text)?;
    if duration.subsec_nanos() != 0 {
        return None;
    }
    duration.as_secs().try_into().ok()
}

/// Implements serde for a type through its `Display` and `FromStr`, so that records use the same
/// spelling as the command line.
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

/// Defines a newtype for a number within bounds. The arguments are the bounds, the description and
/// the hint for parse errors, and optionally a parser for input that is more than digits.
///
/// Example: `bounded_number_type! { Percent(u8), 0..=100, "a percentage", "specify 0 to 100" }`
macro_rules! bounded_number_type {
    ($(#[$doc:meta])* $name:ident($inner:ty), $bounds:expr, $expected:expr, $hint:expr) => {
        bounded_number_type! {
            $(#[$doc])* $name($inner), $bounds, $expected, $hint, $crate::grammar::parse_digits_only_number
        }
    };
    (
        $(#[$doc:meta])*
        $name:ident($inner:ty), $bounds:expr, $expected:expr, $hint:expr, $parse:path
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl std::str::FromStr for $name {
            type Err = netpipe_base::Error;

            fn from_str(text: &str) -> netpipe_base::Result<Self> {
                $parse(text)
                    .filter(|number| ($bounds).contains(number))
                    .map(Self)
                    .ok_or_else(|| $crate::grammar::invalid_value_error(text, $expected, $hint))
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

/// Defines a newtype for validated text. With only a type name, the caller must implement
/// `FromStr`. Otherwise the arguments are a validity check, and the description and the hint for
/// parse errors.
///
/// Example: `validated_string_type! { Word, str::is_ascii, "a word", "use only ASCII" }`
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
    ($(#[$doc:meta])* $name:ident, $is_valid:expr, $expected:expr, $hint:expr) => {
        validated_string_type! { $(#[$doc])* $name }

        impl std::str::FromStr for $name {
            type Err = netpipe_base::Error;

            fn from_str(text: &str) -> netpipe_base::Result<Self> {
                // The type annotation lets `$is_valid` be a closure whose parameter has no written
                // type.
                let is_valid: fn(&str) -> bool = $is_valid;
                match is_valid(text) {
                    true => Ok(Self(text.to_owned())),
                    false => Err($crate::grammar::invalid_value_error(text, $expected, $hint)),
                }
            }
        }
    };
}

/// Defines an enum whose variants are written as keywords. With only a type name and variants, the
/// caller must implement `FromStr`. Otherwise the macro also takes the description and the hint for
/// parse errors.
///
/// Example: `keyword_enum! { State, "a state", "use up or down", { Up = "up", Down = "down", } }`
macro_rules! keyword_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$attr:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$attr])* $variant,)+
        }

        impl $name {
            /// All variants, in the order of their declaration.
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
    // This form's parser accepts each keyword in upper or lower case.
    ($(#[$doc:meta])* $name:ident, $expected:expr, $hint:expr, $variants:tt) => {
        keyword_enum! { $(#[$doc])* $name $variants }

        impl std::str::FromStr for $name {
            type Err = netpipe_base::Error;

            fn from_str(text: &str) -> netpipe_base::Result<Self> {
                Self::ALL
                                    .into_iter()
                                    .find(|keyword| keyword.as_str().eq_ignore_ascii_case(text))
                                    .ok_or_else(|| $crate::grammar::invalid_value_error(text, $expected, $hint))
            }
        }
    };
}

pub(crate) use {bounded_number_type, keyword_enum, serde_as_text, validated_string_type};
