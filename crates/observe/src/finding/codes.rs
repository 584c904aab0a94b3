//! The table of all finding codes. docs/status.md explains each code.

use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// A risk, or a state that the user probably intended. `netpipe status` still succeeds.
    Warning,
    /// Something is broken, so `netpipe status` fails.
    Problem,
    /// netpipe cannot work on this host, so `netpipe doctor` fails too.
    Fatal,
}

pub struct FindingCodeDefinition {
    /// The stable name of the check that reports this code. If empty, the finding's subject is used
    /// as the name.
    pub check: &'static str,
    pub severity: Severity,
    /// How long a finding must persist before it is reported as a problem. Some findings appear
    /// briefly during normal operation.
    pub min_duration: Duration,
    /// The codes of the possible root causes of this finding. The finding is hidden if a problem
    /// with one of these codes exists for the same host and subject. A missing host on either side
    /// matches any host, and a cause without a subject matches any subject.
    pub explained_by: &'static [FindingCode],
}

macro_rules! define_finding_codes {
    ($($(#[$serde:meta])? $code:ident $check:literal $severity:ident $min_seconds:literal $($cause:ident)*,)*) => {
        /// The kind of a finding. The names are stable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(rename_all = "kebab-case")]
        pub enum FindingCode { $($(#[$serde])? $code),* }

        /// The definition of each code, indexed by the code's discriminant.
        pub(super) static FINDING_CODE_RULES: &[(FindingCode, FindingCodeDefinition)] = &[$((FindingCode::$code, FindingCodeDefinition {
            check: $check,
            severity: Severity::$severity,
            min_duration: Duration::from_secs($min_seconds),
            explained_by: &[$(FindingCode::$cause),*],
        })),*];
    };
}

define_finding_codes! {
    // FindingCode        check             severity, seconds, explained by
    CheckFailed           ""                Problem  5 StoreFailed StoreDown EngineDown DiskFull StoreFull,
    HostUnusable          ""                Fatal    0,
    HostSetup             ""                Warning  0,
    DiskFull              "store room"      Problem  0,
    StoreFull             "store room"      Problem  0,
    StoreNearlyFull       "store room"      Warning  0,
    CertificateExpired    "certificates"    Problem  0,
    CertificateExpiring   "certificates"    Warning  0,
    CertificateRefused    "certificates"    Problem  5 CertificateExpired,
    StoreFailed           "store"           Fatal    5 StoreFull CertificateExpired,
    StoreDown             "fabric"          Problem  5 AddressMissing StoreStopped StoreHangs StoreBlocked StoreDamaged ClockWrong StoreFull CertificateRefused,
    StoreStopped          "fabric"          Problem  5 AddressMissing,
    StoreHangs            "fabric"          Problem  5,
    StoreBlocked          "fabric"          Problem  5,
    StoreDamaged          "fabric"          Problem  5,
    StoreLags             "fabric"          Problem  5 AgentDown DiskFull,
    ClockWrong            "fabric"          Problem  5,
    BackupMissing         "backup"          Warning  0,
    AgentDown             "agent"           Problem  0 HostUnreachable,
    AgentHangs            "agent"           Problem  8 HostUnreachable,
    AgentOtherStore       "agent"           Problem  0,
    AgentOutdated         "agent"           Problem  0,
    AgentPaused           "agent"           Warning  0,
    AgentWarning          "agent"           Warning  0,
    RepairFailed          "agent"           Problem 10 EngineDown StoreFull,
    DnsDown               "dns"             Problem  5,
    EngineDown            "engine"          Problem  8,
    EngineAbsent          "engine"          Warning  0,
    SwitchDown            "Open vSwitch"    Problem  0,
    ContainerCrashing     "containers"      Problem 20,
    ContainerFailed       "containers"      Problem  5,
    ContainerUnhealthy    "containers"      Problem  5 ContainerCrashing,
    ContainerPaused       "containers"      Warning  0,
    ContainerDisconnected "containers"      Problem 15,
    HookFailed            "containers"      Warning  0,
    ContainerStopped      "containers"      Warning  0,
    LinkDiffers           "records"         Problem 20,
    LinkUnused            "records"         Warning  0,
    LabelMistake          "access labels"   Problem  8 ContainerCrashing ContainerDisconnected,
    LabelIgnored          "access labels"   Warning  0,
    LabelsUnknown         "access labels"   Problem  0,
    ListMistake           "access lists"    Problem  5,
    ListDoubtful          "access lists"    Warning  0 EngineDown,
    TrafficDenied         "access lists"    Warning  0,
    ServiceDown           "services"        Problem  5,
    ServiceIdle           "services"        Warning  0 EngineDown,
    DiscoveryIncomplete   "discovery"       Problem 10 AgentDown EngineDown,
    NameShared            "projects"        Warning  0,
    PortClosed            "ports"           Problem 10,
    PortTaken             "ports"           Problem  0,
    PortAtRisk            "ports"           Warning  0,
    PortWithoutIpv6       "IPv6"            Warning  0,
    FirewallBlocks        "firewall"        Problem  0,
    RouteWrong            "uplinks"         Problem  0,
    ExitDown              "exit"            Problem  0,
    ConnectionsDropped    "connections"     Problem  0,
    ConnectionsAtRisk     "connections"     Warning  0,
    MulticastSnooping     "bridges"         Warning  0,
    VlanTracked           "bridges"         Warning  0,
    TunnelBroken          "tunnels"         Problem  0,
    TunnelSilent          "tunnels"         Problem  8 FirewallBlocks EngineDown,
    TunnelAtRisk          "tunnels"         Warning  0,
    HostUnreachable       "fabric"          Problem  0,
    HostDrained           "services"        Warning  0,
    HostRemoved           "fabric"          Problem  0,
    AddressMissing        "fabric"          Problem  0,
    PacketsLost           "fabric"          Problem  3,
    ManagersFail          "fabric"          Problem  0,
    FabricAtRisk          "fabric"          Warning  0,
    // Any unknown code, received from a host that runs another release of netpipe. Such a finding
    // carries its own check name and severity.
    #[serde(other)] Other "fabric"          Problem  8,
}
