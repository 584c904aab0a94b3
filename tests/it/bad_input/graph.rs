//! Invalid arguments of `netpipe graph`.

use super::{BadInputCase, assert_all_rejected, bad, new_test_host};

const ROWS: &[BadInputCase<'_>] = &[
    bad(&["graph", "--format", "png"], 2, "invalid value 'png' for '--format", ""),
    bad(&["graph", "--format", ""], 2, "for '--format", ""),
    bad(&["graph", "--format", "SVG"], 2, "invalid value 'SVG'", ""),
    bad(&["graph", "--format"], 2, "a value is required for '--format", ""),
    bad(&["graph", "--format", "dot", "--format", "svg"], 2, "cannot be used multiple times", ""),
    bad(&["graph", "--format", "dot\u{1b}[31m"], 2, "invalid value", ""),
    bad(&["graph", "netns:blue"], 2, "unexpected argument 'netns:blue'", ""),
    bad(&["graph", "--out", "x.svg"], 2, "unexpected argument '--out'", ""),
];

#[test]
fn bad_graph_arguments_are_refused() {
    assert_all_rejected(new_test_host, ROWS);
}
