//! The notes of addresses. netpipe's own start with [`MARK`], and say for whom an address is reserved.

use netpipe_spec::{MARK, Mac, ServiceName};

#[derive(Debug, PartialEq, Eq)]
pub enum Note<'a> {
    /// A container of Docker's on that host.
    Docker(&'a str, Holder),
    /// A service of Compose, as `HOST/PROJECT/SERVICE`.
    Compose(&'a str),
    /// A service of the network's tenant, by its name. The note has no slash, so no release takes it for a host's.
    Service(&'a str),
    /// A user's text, or a holder of CNI.
    Other,
}

impl<'a> From<&'a str> for Note<'a> {
    fn from(text: &'a str) -> Self {
        text.strip_prefix(MARK)
            .and_then(Self::own)
            .unwrap_or(Self::Other)
    }
}

impl<'a> Note<'a> {
    pub(super) fn of_service(name: &ServiceName) -> String {
        format!("{MARK}service {name}")
    }

    fn own(text: &'a str) -> Option<Self> {
        if let Some(name) = text.strip_prefix("service ").filter(|it| !it.contains('/')) {
            return Some(Self::Service(name));
        }
        if let Some(service) = text.strip_prefix("compose ") {
            return service.split(' ').next().map(Self::Compose);
        }
        let parts: Vec<&str> = text.split('/').collect();
        let (host, word, name, id, token, mac) = match parts[..] {
            [host, word, name, id, token] => (host, word, name, id, token, None),
            [host, word, name, id, token, mac] => {
                (host, word, name, id, token, Some(mac.parse().ok()?))
            }
            _ => return None,
        };
        let (fixed, uses) = match word {
            "docker" => (false, true),
            "docker-stopped" => (false, false),
            "docker-ip" => (true, true),
            "docker-ip-stopped" => (true, false),
            _ => return None,
        };
        let holder = Holder {
            uses,
            fixed,
            id: id.to_owned(),
            name: name.to_owned(),
            token: token.to_owned(),
            mac,
        };
        Some(Self::Docker(host, holder))
    }
}

/// The container of Docker's that has an address. `id` and `name` are empty until Docker gives them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// Whether the container uses the address now, or only keeps it for its next start.
    pub uses: bool,
    /// Whether the container requested this address with `--ip`.
    pub fixed: bool,
    /// Its short id.
    pub id: String,
    pub name: String,
    /// Identifies Docker's network.
    pub token: String,
    /// The MAC of the link that Docker is about to ask for.
    pub mac: Option<Mac>,
}

impl Holder {
    pub fn note(&self, host: &str) -> String {
        let word = match (self.fixed, self.uses) {
            (false, true) => "docker",
            (false, false) => "docker-stopped",
            (true, true) => "docker-ip",
            (true, false) => "docker-ip-stopped",
        };
        let Self {
            name, id, token, ..
        } = self;
        let mac = self.mac.map(|mac| format!("/{mac}")).unwrap_or_default();
        format!("{MARK}{host}/{word}/{name}/{id}/{token}{mac}")
    }

    /// The holder in a note, if it is a container of this host.
    pub fn of(host: &str, note: &str) -> Option<Self> {
        match Note::from(note) {
            Note::Docker(own, holder) if own == host => Some(holder),
            _ => None,
        }
    }

    /// A copy with `uses` set.
    pub fn with_use(&self, uses: bool) -> Self {
        Self {
            uses,
            ..self.clone()
        }
    }

    pub fn is_known(&self) -> bool {
        !self.id.is_empty() || !self.name.is_empty()
    }

    pub fn is(&self, other: &Self) -> bool {
        let same = |one: &str, other: &str| !one.is_empty() && one == other;
        same(&self.id, &other.id) || same(&self.name, &other.name)
    }
}

#[cfg(test)]
mod tests {
    use super::{Holder, Note};

    #[test]
    fn stored_notes_are_read_and_written_unchanged() {
        for (text, fixed, uses) in [
            ("netpipe:h1/docker///7f", false, true),
            ("netpipe:h1/docker-stopped/web/4f/7f", false, false),
            (
                "netpipe:h1/docker-ip/web/4f/7f/02:00:00:00:00:01",
                true,
                true,
            ),
            ("netpipe:h1/docker-ip-stopped/web/4f/7f", true, false),
        ] {
            let holder = Holder::of("h1", text).unwrap();
            assert_eq!((holder.fixed, holder.uses), (fixed, uses));
            assert_eq!(holder.note("h1"), text);
            assert_eq!(Holder::of("h", text), None);
        }
        let service = Note::from("netpipe:compose h1/lamp/net printer");
        assert_eq!(service, Note::Compose("h1/lamp/net"));
        assert_eq!(Note::from("netpipe:service api"), Note::Service("api"));
        for text in ["h1/docker/web/4f/7f", "netpipe:h1/docker/web/eth0"] {
            assert_eq!(Note::from(text), Note::Other);
        }
    }
}
