//! The elements of the image that `netpipe graph` draws: boxes, text and lines, with their
//! positions.
//!
//! The layout code produces a `Diagram`, and the module `svg` writes it out. Coordinates are in
//! pixels, from the top left corner.

use netpipe_observe::graph::model::GraphElementState;

use super::text_metrics::FontStyle;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rect {
    pub x: i32,
    pub y: i32,
    pub w: i32,
    pub h: i32,
}

impl Rect {
    pub fn new(x: i32, y: i32, w: i32, h: i32) -> Self {
        Self { x, y, w, h }
    }

    pub fn right(&self) -> i32 {
        self.x + self.w
    }

    pub fn bottom(&self) -> i32 {
        self.y + self.h
    }

    pub fn center_y(&self) -> i32 {
        self.y + self.h / 2
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiagramBoxKind {
    Host,
    /// A bridge, NIC or router that containers can be attached to.
    Parent,
    /// A VLAN, a router's network or the untagged traffic, inside a `Parent` box.
    Segment,
    /// A tunnel, an uplink, a service, or a NIC that has no `Parent` box.
    Port,
    Container,
    /// A tunnel's remote endpoint that is not drawn as a host.
    Peer,
    /// The title, or an entry of the legend.
    Key,
}

#[derive(Debug, Clone)]
pub struct TextLabel {
    pub x: i32,
    /// The y coordinate of the text's baseline.
    pub y: i32,
    pub font: FontStyle,
    pub text: String,
    /// Whether the text is drawn in grey.
    pub faint: bool,
}

impl TextLabel {
    pub fn normal(x: i32, y: i32, font: FontStyle, text: String) -> Self {
        let faint = false;
        new_text_label(x, y, font, text, faint)
    }

    pub fn faint(x: i32, y: i32, font: FontStyle, text: String) -> Self {
        let faint = true;
        new_text_label(x, y, font, text, faint)
    }
}

#[derive(Debug, Clone)]
pub struct DiagramBox {
    pub kind: DiagramBoxKind,
    pub area: Rect,
    pub colour: String,
    pub state: GraphElementState,
    pub tooltip: String,
    pub labels: Vec<TextLabel>,
}

#[derive(Debug, Clone)]
pub struct ConnectorLine {
    pub from: (i32, i32),
    pub to: (i32, i32),
    /// How far the line curves to the right at each end, in pixels. Negative values curve to the
    /// left.
    pub curve: (i32, i32),
    /// Whether the line is drawn thick, as tunnels are.
    pub thick: bool,
    pub colour: String,
    pub state: GraphElementState,
    pub tooltip: String,
}

#[derive(Debug, Clone, Default)]
pub struct Diagram {
    /// The boxes in drawing order: an enclosing box comes before the boxes inside it.
    pub boxes: Vec<DiagramBox>,
    pub lines: Vec<ConnectorLine>,
    pub width: i32,
    pub height: i32,
}

impl Diagram {
    pub fn shift_by(&mut self, x: i32, y: i32) {
        for diagram_box in &mut self.boxes {
            diagram_box.area.x += x;
            diagram_box.area.y += y;
            for label in &mut diagram_box.labels {
                label.x += x;
                label.y += y;
            }
        }
        for line in &mut self.lines {
            line.from = (line.from.0 + x, line.from.1 + y);
            line.to = (line.to.0 + x, line.to.1 + y);
        }
    }
}

pub fn new_text_label(x: i32, y: i32, font: FontStyle, text: String, faint: bool) -> TextLabel {
    TextLabel { x, y, font, text, faint }
}
