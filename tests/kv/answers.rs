//! Recorded responses of etcd, which are the same in every run. A file has each request on a line,
//! and its response below. With NETPIPE_TEST_RENEW=1, or if the file is missing, it is recorded
//! from a real etcd.

use std::path::PathBuf;

use crate::checkout;

/// A request and its response.
pub type Exchange = (String, String);

const BEFORE: &str = "    ";
const RENEW: &str = "if the test asks something new, run it once with NETPIPE_TEST_RENEW=1";

pub struct EtcdTranscript {
    path: PathBuf,
    /// The file's remaining exchanges, or `None` while recording.
    known: Option<std::vec::IntoIter<Exchange>>,
    new: Vec<Exchange>,
}

impl EtcdTranscript {
    pub fn load(name: &str) -> Self {
        let directory = checkout::repo_root().join("tests/kv/answers");
        let path = directory.join(format!("{name}.txt"));
        let renew = std::env::var_os("NETPIPE_TEST_RENEW").is_some_and(|value| value == "1");
        let text = std::fs::read_to_string(&path).ok().filter(|_| !renew);
        Self { path, known: text.map(|text| read(&text).into_iter()), new: Vec::new() }
    }

    pub fn needs_recording(&self) -> bool {
        self.known.is_none()
    }

    /// The recorded response to the next request, or `None` while recording.
    pub fn next_response(&mut self, question: &str) -> Option<String> {
        let (asked, answer) = self.known.as_mut()?.next().unwrap_or_default();
        let question = on_a_line(question);
        let path = self.path.display();
        assert_eq!(question, asked, "{path} has another question: {RENEW}");
        Some(answer)
    }

    pub fn record(&mut self, question: &str, answer: &str) {
        self.new.push((on_a_line(question), answer.to_owned()));
    }

    /// Ends the transcript, and writes the file if it was being recorded.
    pub fn finish(mut self) {
        let Some(rest) = &mut self.known else {
            return self.write();
        };
        let (rest, path) = (rest.next(), self.path.display());
        assert!(rest.is_none(), "{path} has more, {rest:?}: {RENEW}");
    }

    fn write(&self) {
        let mut text = String::new();
        for (question, answer) in &self.new {
            text += &format!("{question}\n");
            let lines = answer.split('\n').filter(|_| !answer.is_empty());
            for line in lines {
                let before = if line.is_empty() { "" } else { BEFORE };
                text += &format!("{before}{line}\n");
            }
        }
        std::fs::create_dir_all(self.path.parent().unwrap()).unwrap();
        std::fs::write(&self.path, text).unwrap();
    }
}

fn on_a_line(question: &str) -> String {
    question.replace('\n', "\\n")
}

fn read(text: &str) -> Vec<Exchange> {
    let mut all: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in text.split_terminator('\n') {
        let part = line.strip_prefix(BEFORE);
        match (part.or(line.is_empty().then_some("")), all.last_mut()) {
            (Some(part), Some((_, answer))) => answer.push(part),
            _ => all.push((line, Vec::new())),
        }
    }
    let all = all.into_iter();
    all.map(|(question, answer)| (question.to_owned(), answer.join("\n"))).collect()
}

/// Asserts that netpipe responds as in the etcd transcript `name`, to more than `least` requests.
pub fn assert_same_as_etcd(
    name: &str,
    least: usize,
    etcd: impl FnOnce() -> Vec<Exchange>,
    netpipe: impl FnOnce() -> Vec<Exchange>,
) {
    let mut answers = EtcdTranscript::load(name);
    if answers.needs_recording() {
        for (question, answer) in etcd() {
            answers.record(&question, &answer);
        }
        answers.write();
        answers.known = Some(std::mem::take(&mut answers.new).into_iter());
    }
    let ours = netpipe();
    assert!(ours.len() > least, "{}", ours.len());
    let mut different = Vec::new();
    for (question, ours) in &ours {
        let theirs = answers.next_response(question).unwrap();
        if theirs != *ours {
            different.push(format!("{question}\n  etcd: {theirs}\n  netpipe: {ours}"));
        }
    }
    answers.finish();
    let count = different.len();
    assert!(count == 0, "{count} differ:\n{}", different.join("\n"));
}
