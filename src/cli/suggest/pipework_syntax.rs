//! Recognises the argument order of the shell script pipework, such as `br0 web 10.0.0.5/24`.

use super::placeholders::WordForm;
use netpipe_base::command;
use netpipe_spec::pipework::{self, PipeworkAction};

/// Returns tips if `words`, a command line without the program name, would attach a container in
/// pipework's syntax.
pub(super) fn tips_for_pipework_syntax(words: &[&str]) -> Vec<String> {
    // pipework takes the link first and netpipe the container, so a name that looks like a link
    // tells which order the user had in mind.
    let is_link = |name: &str| {
        matches!(WordForm::classify_typed_word(name), WordForm::Bridge | WordForm::Nic)
    };
    match words {
        // The arguments are in netpipe's order, and only the word `attach` is missing.
        &[target, link, address]
            if is_link(link)
                && !is_link(target)
                && is_pipework_attach(&[link, target, address]) =>
        {
            vec![format!("write `{}`", command!("netpipe attach", target, link, address))]
        }
        words if !is_pipework_attach(words) => Vec::new(),
        [link, target, address] => vec![
            format!("write `{}`", command!("netpipe attach", target, link, address)),
            format!("as with pipework: `{}`", command!("netpipe pipework", link, target, address)),
        ],
        words => vec![format!("write `{}`", command!("netpipe pipework", ..words))],
    }
}

fn is_pipework_attach(words: &[&str]) -> bool {
    let args: Vec<std::ffi::OsString> = words.iter().map(Into::into).collect();
    pipework::parse_command_line(args)
        .is_ok_and(|parsed| matches!(parsed.action, PipeworkAction::Attach(_)))
}

#[cfg(test)]
mod tests {
    use super::tips_for_pipework_syntax;

    #[test]
    fn pipeworks_words_are_known() {
        for (text, first) in [
            ("br0 web 10.0.0.5/24", "write `netpipe attach web br0 10.0.0.5/24`"),
            ("web br0 10.0.0.5/24", "write `netpipe attach web br0 10.0.0.5/24`"),
            (
                "br0 -i eth2 web 10.0.0.5/24 @10",
                "write `netpipe pipework br0 -i eth2 web 10.0.0.5/24 @10`",
            ),
        ] {
            let words: Vec<_> = text.split(' ').collect();
            assert_eq!(tips_for_pipework_syntax(&words)[0], first);
        }

        for text in ["lists", "attch web br0 10.0.0.5/24", "route web show"] {
            let words: Vec<_> = text.split(' ').collect();
            assert!(tips_for_pipework_syntax(&words).is_empty(), "{text}");
        }
    }
}
