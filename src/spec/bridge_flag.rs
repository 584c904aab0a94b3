//! The switches that an attachment needs on its bridge.

use super::{listed, words};

words! {
    /// A switch of a bridge's port, or of the bridge itself, in the words of iproute2.
    BridgeFlag, "a flag of a bridge", format!("the flags are: {}", listed(Self::ALL)),
    {
        /// The port sends frames back out that came in by it.
        Hairpin = "hairpin",
        /// The port exchanges no frames with other isolated ports.
        Isolated = "isolated",
        /// The bridge hands all frames to the host too.
        Promiscuous = "promisc",
    }
}

impl BridgeFlag {
    /// Whether the port has it, and not the bridge.
    pub fn is_of_port(self) -> bool {
        self != Self::Promiscuous
    }
}
