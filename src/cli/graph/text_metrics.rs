//! Estimates the width of text without a font, and sorts names in natural order.
//!
//! `netpipe graph` has to size its boxes to fit their text, but the font is chosen later, by the
//! program that displays the SVG image. The widths are therefore estimated from the kind of each
//! character, and err on the wide side.

use std::cmp::Ordering;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FontStyle {
    /// Semibold, for the names of objects.
    Name,
    /// Monospace, for interface names and addresses.
    Code,
    Plain,
    Small,
}

impl FontStyle {
    pub fn size_px(self) -> i32 {
        match self {
            Self::Name | Self::Plain => 12,
            Self::Code => 11,
            Self::Small => 10,
        }
    }

    /// Returns a generous estimate of a character's width in common fonts, in percent of the font
    /// size.
    fn relative_char_width(self, character: char) -> i32 {
        match (self, character) {
            (_, character) if !character.is_ascii() => 110,
            (Self::Code, _) => 62,
            (_, 'W' | 'M' | 'm' | 'w' | '@' | '%') => 100,
            (_, 'i' | 'l' | 'j' | '.' | ',' | ':' | '/' | ' ' | '|') => 42,
            (Self::Name, _) => 74,
            (_, 'A'..='Z') => 74,
            _ => 64,
        }
    }

    pub fn text_width(self, text: &str) -> i32 {
        let hundredths: i32 =
            text.chars().map(|character| self.relative_char_width(character)).sum();
        hundredths * self.size_px() / 100 + 1
    }
}

/// Compares names so that `web2` comes before `web10`.
pub fn compare_natural_order(left_name: &str, right_name: &str) -> Ordering {
    let mut left = left_name;
    let mut right = right_name;
    // Each round compares a number, if both names have one, and then the next character.
    loop {
        let (left_digits, left_rest) = split_leading_digits(left);
        let (right_digits, right_rest) = split_leading_digits(right);
        let number_order = match (left_digits.is_empty(), right_digits.is_empty()) {
            (false, false) => {
                // Without leading zeros, the longer number is the larger one. Comparing the digits
                // as text also works for numbers too large for an integer.
                let a = left_digits.trim_start_matches('0');
                let b = right_digits.trim_start_matches('0');
                a.len().cmp(&b.len()).then(a.cmp(b))
            }
            (true, true) => Ordering::Equal,
            // Only one name has a digit here; the other name has another character or has ended.
            _ => left.chars().next().cmp(&right.chars().next()),
        };

        let mut left_rest = left_rest.chars();
        let mut right_rest = right_rest.chars();
        match (number_order, left_rest.next(), right_rest.next()) {
            (Ordering::Equal, Some(a), Some(b)) if a == b => {}
            // Both names have ended without a difference, as `web02` and `web2` do. Compare them as
            // plain text.
            (Ordering::Equal, None, None) => return left_name.cmp(right_name),
            (Ordering::Equal, a, b) => return a.cmp(&b),
            (order, ..) => return order,
        }
        (left, right) = (left_rest.as_str(), right_rest.as_str());
    }
}

fn split_leading_digits(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_ascii_digit());
    text.split_at(end.unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::compare_natural_order;

    #[test]
    fn numbers_count() {
        let mut names = ["web10", "web2", "web", "web02", "a", "web2b", "10", "9"];
        names.sort_by(|a, b| compare_natural_order(a, b));
        assert_eq!(names, ["9", "10", "a", "web", "web02", "web2", "web2b", "web10"]);
    }
}
