//! The clients of `site.sh`, their requests, and the grading of the responses. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The address that the public DNS server gives for every name. Its web server answers with this text too.
pub const WILDCARD_DNS_ADDRESS: &str = "203.0.113.1";
pub const PUBLIC_DNS_NAME: &str = "www.example.org";

/// The backends on the clients' host and on the other one.
pub const LOCAL_BACKEND_IP: &str = "10.1.0.101";
pub const REMOTE_BACKEND_IP: &str = "10.1.0.102";

pub const EXPECTED_DNS_ANSWERS: [(&str, &[&str]); 7] = [
    ("tasks.app", &[LOCAL_BACKEND_IP, REMOTE_BACKEND_IP]),
    ("far", &[REMOTE_BACKEND_IP]),
    ("app", &["10.1.0.254"]),
    ("near", &[LOCAL_BACKEND_IP]),
    ("tasks.app.netpipe.internal", &[LOCAL_BACKEND_IP, REMOTE_BACKEND_IP]),
    ("far.shop", &[REMOTE_BACKEND_IP]),
    (PUBLIC_DNS_NAME, &[WILDCARD_DNS_ADDRESS]),
];

/// The clients that work without the agent.
pub const AGENTLESS_CLIENTS: &str = "glibc glibc-tcp musl podman cni nginx caddy traefik";

/// One client of each kind. Starts take most of a run's time.
pub const ONE_CLIENT_PER_KIND: &str =
    "glibc glibc-tcp musl podman cni nginx caddy traefik discovery docker-run";

/// `newcomer` asks for a name as a container's first instruction.
pub const ALL_CLIENTS: &str = "glibc glibc-tcp musl podman cni nginx caddy traefik discovery newcomer docker-run podman-run cni-add";

/// A client's requests, each with the words of the right response. Without words, it only has to
/// succeed.
pub fn expected_responses(client: &str) -> &'static [(&'static str, &'static [&'static str])] {
    match client {
        "nginx" | "caddy" | "traefik" => &[("page", &["app"])],
        "discovery" => &[("backends", &[LOCAL_BACKEND_IP, REMOTE_BACKEND_IP])],
        "docker-run" | "podman-run" | "cni-add" => &[("start", &[])],
        "newcomer" => &EXPECTED_DNS_ANSWERS[..1],
        _ => &EXPECTED_DNS_ANSWERS,
    }
}

/// From the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResponseGrade {
    Right,
    /// An error, or no answer in time.
    Failed,
    /// Wrong addresses, or a claim that the name does not exist.
    Wrong,
    /// The request reached the wildcard address of the public DNS server.
    Leaked,
}

/// A request in the log of `site load`. Its times are seconds since 1970.
pub struct LoggedRequest {
    pub began: f64,
    ended: f64,
    client: String,
    pub grade: ResponseGrade,
    pub line: String,
}

impl LoggedRequest {
    fn parse(line: &str) -> Self {
        let words = Vec::from_iter(line.split_whitespace());
        let [began, ended, client, question, status, ref answer @ ..] = words[..] else {
            panic!("{line}");
        };
        let mut all = expected_responses(client).iter();
        let (_, right) = all.find(|it| it.0 == question).unwrap();
        let is_right = right.is_empty() || BTreeSet::from_iter(answer) == right.iter().collect();
        let grade = match status {
            "0" if is_right => ResponseGrade::Right,
            _ if answer.contains(&WILDCARD_DNS_ADDRESS) => ResponseGrade::Leaked,
            _ if status == "0" || answer == ["unknown"] => ResponseGrade::Wrong,
            _ => ResponseGrade::Failed,
        };
        Self {
            began: began.parse().unwrap(),
            ended: ended.parse().unwrap(),
            client: client.into(),
            grade,
            line: line.into(),
        }
    }
}

#[derive(Clone, Copy)]
pub enum ClientProgress {
    /// A request has ended, whenever it began.
    AnyRequest,
    /// A new instance of each request has ended.
    EachQuestion,
}

pub struct RequestLog(Vec<LoggedRequest>);

impl RequestLog {
    pub fn parse(text: &str) -> Self {
        Self(text.lines().map(LoggedRequest::parse).collect())
    }

    pub fn worse_than(&self, grade: ResponseGrade) -> impl Iterator<Item = &LoggedRequest> {
        self.0.iter().filter(move |it| it.grade > grade)
    }

    /// Whether each client has made that progress since a moment. The error is a client that has not.
    pub fn check_progress_since(
        &self,
        progress: ClientProgress,
        clients: &str,
        since: f64,
    ) -> Result<(), String> {
        let late = clients.split(' ').find(|client| {
            let mut own = self.0.iter().filter(|it| it.client == *client);
            match progress {
                ClientProgress::AnyRequest => !own.any(|it| it.ended > since),
                ClientProgress::EachQuestion => {
                    own.filter(|it| it.began > since).count() < expected_responses(client).len()
                }
            }
        });
        late.map_or(Ok(()), |client| Err(client.into()))
    }
}

impl fmt::Display for RequestLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |grade| self.0.iter().filter(|it| it.grade == grade).count();
        let [failed, wrong, leaked] =
            [ResponseGrade::Failed, ResponseGrade::Wrong, ResponseGrade::Leaked].map(count);
        let all = self.0.len();
        write!(f, "{all} requests, {failed} failed, {wrong} wrong, {leaked} led to the stand-in")?;
        let lookups =
            self.0.iter().filter(|it| expected_responses(&it.client) == EXPECTED_DNS_ANSWERS);
        let slowest = lookups.map(|it| it.ended - it.began).fold(0.0, f64::max);
        write!(f, "; the slowest lookup took {slowest:.1} s")?;
        let mut gaps = BTreeMap::new();
        for it in self.worse_than(ResponseGrade::Right) {
            let (count, _, end) = gaps.entry(&it.client).or_insert((0, it.began, 0.0));
            (*count, *end) = (*count + 1, it.ended);
        }
        gaps.iter().try_for_each(|(client, (count, start, end))| {
            write!(f, "\n  {client}: {count} within {:.1} s", end - start)
        })
    }
}

#[test]
fn each_kind_of_answer_gets_its_grade() {
    for (request, grade) in [
        ("musl tasks.app 0 10.1.0.102 10.1.0.101", ResponseGrade::Right),
        ("musl www.example.org 0 203.0.113.1", ResponseGrade::Right),
        ("musl far 1 try-again", ResponseGrade::Failed),
        ("docker-run start 125 no plugin", ResponseGrade::Failed),
        ("musl tasks.app 0 10.1.0.101", ResponseGrade::Wrong),
        ("musl far 1 unknown", ResponseGrade::Wrong),
        ("nginx page 0 203.0.113.1", ResponseGrade::Leaked),
    ] {
        let logged = LoggedRequest::parse(&format!("1.5 2.5 {request}"));
        assert_eq!(logged.grade, grade, "{request}");
    }
}
