//! Assigns each network a colour for `netpipe graph`, which is the same in every output format.

/// Colours that most people can tell apart, partly taken from Okabe and Ito's palette.
const BASE_PALETTE: [&str; 10] = [
    "#0072b2", "#d55e00", "#009e73", "#aa4499", "#8a6d00", "#332288", "#117733", "#882255",
    "#0f8b8d", "#666666",
];

pub const NEUTRAL_GREY: &str = "#57606a";
pub const OK_GREEN: &str = "#1a7f37";
pub const ERROR_RED: &str = "#cf222e";
pub const WARNING_AMBER: &str = "#bf8700";

#[derive(Debug, Clone)]
pub struct NetworkPalette<'a> {
    networks: Vec<&'a str>,
}

impl<'a> NetworkPalette<'a> {
    pub fn new(networks: Vec<&'a str>) -> Self {
        Self { networks }
    }

    /// Returns a network's colour as `#rrggbb`. Returns grey for `None` or for a network that is
    /// not in the list.
    pub fn colour_for(&self, network: Option<&str>) -> String {
        let position = self.networks.iter().position(|name| Some(*name) == network);
        let Some(index) = position else {
            return NEUTRAL_GREY.to_owned();
        };

        match BASE_PALETTE.get(index) {
            Some(colour) => (*colour).to_owned(),
            None => generate_distinct_colour(index),
        }
    }

    pub fn neutral_colour(&self) -> String {
        self.colour_for(None)
    }

    pub fn networks(&self) -> &[&'a str] {
        &self.networks
    }
}

/// Generates a colour beyond the base palette. Each index advances the hue by the golden angle,
/// which keeps the colours apart.
fn generate_distinct_colour(index: usize) -> String {
    const GOLDEN_ANGLE_DEGREES: f64 = 137.508;
    const LIGHTNESS: f64 = 0.36;
    const HALF_CHROMA: f64 = 0.22;

    // Convert from HSL to RGB with the formula of CSS Color Module Level 4.
    let hue = (index % 997) as f64 * GOLDEN_ANGLE_DEGREES % 360.0;
    let channel = |offset: f64| {
        let sector = (offset + hue / 30.0) % 12.0;
        let intensity = LIGHTNESS - HALF_CHROMA * (sector - 3.0).min(9.0 - sector).clamp(-1.0, 1.0);
        (intensity * 255.0).round().clamp(0.0, 255.0) as u8
    };

    let red = channel(0.0);
    let green = channel(8.0);
    let blue = channel(4.0);
    format!("#{red:02x}{green:02x}{blue:02x}")
}

#[cfg(test)]
mod tests {
    use super::NetworkPalette;

    #[test]
    fn each_network_has_a_colour_of_its_own() {
        let names: Vec<String> = (0..60).map(|n| format!("net{n}")).collect();
        let palette = NetworkPalette::new(names.iter().map(String::as_str).collect());
        let mut colours: Vec<String> =
            names.iter().map(|name| palette.colour_for(Some(name))).collect();

        assert!(colours.iter().all(|colour| colour.len() == 7));
        colours.sort();
        colours.dedup();
        assert!(colours.len() > 55, "{}", colours.len());
        assert_eq!(palette.colour_for(Some("other")), palette.colour_for(None));
    }
}
