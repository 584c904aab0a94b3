//! Runs each command on two equal servers: etcdctl on one, and netpipe or another etcdctl on the
//! other. The first one's output is recorded in files.

use super::{RELEASES, kv, run, serve, tag, words};
use crate::answers::EtcdTranscript;
use crate::server::{Etcd34, Etcd35, NetpipeAsEtcd, ServerProgram, TestKvServer};

/// The first line of a failed command's outcome.
const FAILED: &str = "failed";

/// Two servers that have received the same commands.
pub struct ServerPair {
    /// The program of the server `ours`.
    pub version: ServerProgram,
    /// etcdctl's recorded output for the server `theirs`, which runs only while recording.
    answers: EtcdTranscript,
    theirs: Option<TestKvServer>,
    ours: TestKvServer,
    /// The etcdctl that is used instead of `netpipe kv` on netpipe's server.
    tool: Option<ServerProgram>,
    /// The last lease that each granted.
    leases: [String; 2],
    /// The member that was added to each.
    added: [String; 2],
    differences: Vec<String>,
}

/// What a command printed, without what differs from server to server.
fn comparable(pair: &ServerPair, side: usize, text: &[u8]) -> String {
    let etcd = [pair.theirs.as_ref(), Some(&pair.ours)][side].unwrap();
    let mut text = String::from_utf8(text.to_vec()).unwrap();
    if !pair.is_same_server_kind() && side == 1 {
        // etcd's first election is in its second term, and a slow disk has netpipe hold several.
        for (term, of_etcd) in
            ["\"raft_term\":", "\"RaftTerm\" : "].map(|mark| (mark, format!("{mark}2")))
        {
            text = (1..9).fold(text, |text, nth| text.replace(&format!("{term}{nth}"), &of_etcd));
        }
    }
    text = text.replace(etcd.endpoint(), "ENDPOINT");
    if let Ok(lease) = i64::from_str_radix(&pair.leases[side], 16) {
        text = text.replace(&pair.leases[side], "LEASE");
        text = text.replace(&lease.to_string(), "LEASE");
    }
    if let Ok(id) = u64::from_str_radix(&pair.added[side], 16) {
        text = text.replace(&pair.added[side], "ADDED");
        text = text.replace(&id.to_string(), "ADDED");
    }
    let lines = text.lines().map(mask_durations).collect::<Vec<_>>();
    let text = lines.join("\n");
    if text.contains("ADDED") {
        // Members are listed in the order of their IDs, and this one's ID depends on the time.
        let words = text.split([' ', '\n', ',', '"']);
        let mut words: Vec<_> = words.filter(|word| !word.is_empty()).collect();
        words.sort_unstable();
        words.join(" ")
    } else {
        text
    }
}

/// Hides a line's durations, and the hash that depends on times.
pub fn mask_durations(line: &str) -> String {
    let cut = |line: &str, mark: &str, end: &[char]| match line.split_once(mark) {
        Some((before, after)) => {
            let rest = after.find(end).map_or("", |at| &after[at..]);
            format!("{before}{mark}…{rest}")
        }
        None => line.to_owned(),
    };
    let mut line = line.to_owned();
    for mark in ["took = ", "\"Took\" : ", "]. took ", "\"took\":\""] {
        line = cut(&line, mark, &['"']);
    }
    // Newer versions print how long the request took.
    line = line.replace(". took …", "");
    for mark in ["remaining(", "\"ttl\":", "\"TTL\" : "] {
        line = cut(&line, mark, &[')', ',']);
    }
    // Ignore the padding of a table's cells.
    if line.starts_with('│') {
        line.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "│")
    } else {
        line
    }
}

impl ServerPair {
    fn start(
        test: &str,
        version: ServerProgram,
        theirs: ServerProgram,
        tool: Option<ServerProgram>,
    ) -> Self {
        // The newest etcdctl shares the transcript with `netpipe kv`, so only older ones need their
        // own.
        let older = tool.filter(|tool| *tool != Etcd35);
        let older = older.map_or_default(|tool| format!("-etcdctl-{}", tag(tool)));
        let answers = EtcdTranscript::load(&format!("etcdctl/{test}-{}{older}", tag(version)));
        Self {
            version,
            theirs: answers.needs_recording().then(|| serve(theirs)),
            answers,
            ours: serve(version),
            tool,
            leases: Default::default(),
            added: Default::default(),
            differences: Vec::new(),
        }
    }

    pub fn is_same_server_kind(&self) -> bool {
        RELEASES.contains(&self.version)
    }

    /// Runs a line on one server. Returns the outcome with the comparable part of stdout, and stderr.
    fn ask(&mut self, side: usize, line: &str, stdin: &str) -> (String, String) {
        let words_of_line = line.replace("LEASE", &self.leases[side]);
        let mut asks = match (side, self.tool, &self.theirs) {
            (0, tool, Some(theirs)) => theirs.etcdctl_of_release(tool.unwrap_or(Etcd35)),
            (_, Some(version), _) => self.ours.etcdctl_of_release(version),
            _ => kv(self.ours.endpoint()),
        };
        let output = run(asks.args(words(&words_of_line)), stdin);
        let text = String::from_utf8_lossy(&output.stdout);
        let told = text.strip_prefix("Member ").and_then(|rest| rest.split_once(" added"));
        if let Some((id, _)) = told {
            self.added[side] = id.trim().to_owned();
        }
        if let Some(granted) = text.split(' ').nth(1).filter(|_| line.contains("grant")) {
            self.leases[side] = granted.to_owned();
        }
        let outcome = if output.status.success() { "done" } else { FAILED };
        let shown = comparable(self, side, &output.stdout);
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        (format!("{outcome}\n{shown}"), said)
    }

    /// etcdctl's output, from the transcript or from a real run.
    fn wanted(&mut self, line: &str, stdin: &str) -> String {
        let question = match stdin {
            "" => line.to_owned(),
            stdin => format!("{line} < {stdin:?}"),
        };
        if let Some(known) = self.answers.next_response(&question) {
            return known;
        }
        let (wanted, _) = self.ask(0, line, stdin);
        self.answers.record(&question, &wanted);
        wanted
    }

    /// Runs a line on both servers, and asserts the same outcome and stdout.
    pub fn assert_same_with_stdin(&mut self, line: &str, stdin: &str) {
        let wanted = self.wanted(line, stdin);
        let (shown, said) = self.ask(1, line, stdin);
        if shown != wanted {
            let difference = format!(
                "{:?}: {line}\n--- etcdctl: {wanted}\n--- netpipe: {shown}\n{said}",
                self.version
            );
            self.differences.push(difference);
        }
    }

    /// Asserts that a line fails on both servers, whatever it prints.
    pub fn assert_both_fail(&mut self, line: &str, stdin: &str) {
        let outputs = [self.wanted(line, stdin), self.ask(1, line, stdin).0];
        let failed = outputs.map(|output| output.starts_with(FAILED));
        assert_eq!(failed, [true, true], "{stdin}");
    }

    pub fn assert_same(&mut self, lines: &[&str]) {
        for line in lines {
            self.assert_same_with_stdin(line, "");
        }
    }

    /// Compares lines in the output formats that all commands have.
    pub fn assert_same_in_all_formats(&mut self, lines: &[&str]) {
        for line in lines {
            for form in ["simple", "json", "fields"] {
                self.assert_same_with_stdin(&format!("{line} -w {form}"), "");
            }
        }
    }

    /// Runs both clients on one server, for output that depends on the server's history.
    pub fn assert_same_on_one_server(&self, args: &[&str]) {
        let etcd = &self.ours;
        let theirs = super::stdout(etcd.etcdctl().args(args));
        let ours = super::stdout(kv(etcd.endpoint()).args(args));
        assert_eq!(ours, theirs, "{:?}: {args:?}", self.version);
    }

    /// Asserts that both servers hold the same data.
    fn end(mut self) {
        self.assert_same(&["get '' --from-key -w json", "role list", "user list"]);
        self.answers.finish();
        assert!(self.differences.is_empty(), "{}", self.differences.join("\n\n"));
    }
}

/// Runs `test` concurrently on a pair of servers of each version, and on netpipe's server paired
/// with the newest etcd, there also with etcdctl as both clients.
pub fn for_each_server_pair(name: &str, test: impl Fn(&mut ServerPair) + Sync) {
    let pairs = RELEASES.map(|version| (version, version, None));
    let pairs = {
        let tools = [None, Some(Etcd35), Some(Etcd34)];
        let own = tools.map(|tool| (NetpipeAsEtcd, Etcd35, tool));
        pairs.into_iter().chain(own)
    };
    std::thread::scope(|scope| {
        for (version, theirs, tool) in pairs {
            let test = &test;
            scope.spawn(move || {
                let mut pair = ServerPair::start(name, version, theirs, tool);
                test(&mut pair);
                pair.end();
            });
        }
    });
}
