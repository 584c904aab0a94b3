//! Places boxes in columns, so that arrows lead from left to right (Sugiyama, Tagawa and Toda,
//! 1981). Start reading at `compute_layout`.
//!
//! Each arrow reserves a *slot*, a piece of vertical space, in every column between its two boxes,
//! and the last of these slots holds its label. Boxes occupy slots too, and thus no arrow crosses a
//! box or a label. The slots are then ordered so that few arrows cross each other, and moved up or
//! down so that the arrows are nearly straight.

use super::super::shapes::Rect;

pub const LABEL_HEIGHT_PX: i32 = 18;

/// The vertical distance between adjacent arrow ends on one side of a box.
const ARROW_END_SPACING_PX: i32 = 11;

const BOX_MARGIN_PX: i32 = 9;
/// The free space above and below an arrow where it passes through a column.
const ARROW_MARGIN_PX: i32 = 4;

/// The height reserved for an arrow in a column that it passes through without a label.
const PASSING_ARROW_HEIGHT_PX: i32 = 4;

const MIN_COLUMN_GAP_PX: i32 = 32;
const MAX_COLUMN_GAP_PX: i32 = 110;

/// The scale of the provisional y positions, which serve only to order the boxes and arrows within
/// a column.
const PROVISIONAL_Y_SCALE: i32 = 10_000;

const REFINEMENT_PASSES: usize = 24;

/// An index into `ColumnGrid::slots`. A node's slot has the same index as the node.
type SlotId = usize;

/// A box to place, with its minimum width `w` and height `h` in pixels.
pub struct LayoutNode {
    pub w: i32,
    pub h: i32,
    /// Whether the node belongs in the first column. The node still moves right if an arrow is
    /// drawn to it from the left.
    pub is_first: bool,
}

/// An arrow between two different nodes, which are given by their indices. If the edges form a
/// cycle, the layout reverses the edge that comes last in the input.
pub struct LayoutEdge {
    pub from: usize,
    pub to: usize,
    /// The width of the arrow's label, in pixels.
    pub label_width: i32,
}

pub struct ArrowGeometry {
    /// The arrow's points from left to right. Segments alternate: a curve joins points 0 and 1, a
    /// straight line joins points 1 and 2, and so on.
    pub points: Vec<(i32, i32)>,
    /// Whether the arrowhead is at the left end.
    pub is_backwards: bool,
    pub label: Rect,
}

#[derive(Default)]
pub struct LayeredLayout {
    pub boxes: Vec<Rect>,
    pub arrows: Vec<ArrowGeometry>,
    pub width: i32,
    pub height: i32,
}

/// Lays out the nodes and the arrows between them. The boxes and arrows of the result are in the
/// order of the input.
pub fn compute_layout(nodes: &[LayoutNode], edges: &[LayoutEdge]) -> LayeredLayout {
    let oriented_edges = orient_edges_acyclic(nodes.len(), edges);
    let ranks = compute_node_ranks(nodes, &oriented_edges);
    let mut grid = ColumnGrid::with_node_slots(nodes, &ranks);
    let mut chains = Vec::new();
    for (edge, ends) in edges.iter().zip(&oriented_edges) {
        chains.push(grid.add_arrow_slots(*ends, edge.label_width));
    }

    grid.assign_slots_to_columns();
    grid.sort_to_reduce_crossings();
    grid.swap_to_reduce_crossings(nodes.len());

    grid.assign_y_positions();
    for chain in &chains {
        let slots_between_nodes = &chain[1..chain.len() - 1];
        grid.straighten_arrow(slots_between_nodes);
    }
    grid.move_top_to_zero();
    let spans = grid.compute_column_x_extents();

    let box_area = |slot: &ColumnSlot| {
        let ColumnSpan { left, right } = spans[slot.column];
        Rect::new(left, slot.top(), right - left, slot.h)
    };
    LayeredLayout {
        boxes: grid.slots[..nodes.len()].iter().map(box_area).collect(),
        arrows: chains
            .iter()
            .zip(edges)
            .map(|(chain, edge)| grid.compute_arrow_geometry(chain, edge, &spans))
            .collect(),
        width: spans.last().map_or(0, |span| span.right),
        height: grid.slots.iter().map(ColumnSlot::bottom).max().unwrap_or(0),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Side {
    Left,
    Right,
}

/// The indices of an edge's nodes, in the order in which they are drawn.
#[derive(Clone, Copy)]
struct EdgeEnds {
    left: usize,
    right: usize,
}

#[derive(Clone, Copy)]
struct ColumnSpan {
    left: i32,
    right: i32,
}

/// The space that a node, or an arrow passing through, occupies in one column.
#[derive(Default)]
struct ColumnSlot {
    column: usize,
    w: i32,
    h: i32,
    /// The free space above and below the slot, in pixels.
    margin: i32,
    /// The y coordinate of the centre. Until `assign_y_positions`, it is a provisional value that
    /// only expresses the slot's position in the order of its column.
    center_y: i32,
    left_neighbours: Vec<SlotId>,
    right_neighbours: Vec<SlotId>,
}

impl ColumnSlot {
    fn neighbours(&self, side: Side) -> &[SlotId] {
        match side {
            Side::Left => &self.left_neighbours,
            Side::Right => &self.right_neighbours,
        }
    }

    fn top(&self) -> i32 {
        self.center_y - self.h / 2
    }

    fn bottom(&self) -> i32 {
        self.center_y + self.h / 2
    }

    fn half_height_with_margin(&self) -> i32 {
        self.h / 2 + self.margin
    }
}

/// The layout in progress. Boxes are in the even columns. The odd columns have only arrows' slots,
/// among them the labels.
struct ColumnGrid {
    /// All slots: first one for each node, then the arrows' slots.
    slots: Vec<ColumnSlot>,
    /// The slots of each column, from top to bottom.
    columns: Vec<Vec<SlotId>>,
}

/// An edge that would close a cycle is reversed.
fn orient_edges_acyclic(node_count: usize, edges: &[LayoutEdge]) -> Vec<EdgeEnds> {
    let mut successors = vec![Vec::new(); node_count];
    let mut oriented = Vec::new();

    for &LayoutEdge { from, to, .. } in edges {
        let closes_cycle = has_path(&successors, to, from);
        let (left, right) = if closes_cycle { (to, from) } else { (from, to) };
        successors[left].push(right);
        oriented.push(EdgeEnds { left, right });
    }
    oriented
}

fn has_path(successors: &[Vec<usize>], start: usize, goal: usize) -> bool {
    let mut reached = vec![false; successors.len()];
    let mut stack = vec![start];
    while let Some(node) = stack.pop() {
        if !reached[node] {
            reached[node] = true;
            stack.extend(&successors[node]);
        }
    }
    reached[goal]
}

/// Returns each node's rank: the index of its column, counting only the columns of boxes.
fn compute_node_ranks(nodes: &[LayoutNode], edges: &[EdgeEnds]) -> Vec<usize> {
    // Reserve rank 0 for the nodes that must come first, if there are any.
    let has_first_nodes = nodes.iter().any(|node| node.is_first);
    let mut ranks = Vec::new();
    for node in nodes {
        let must_skip_first_rank = has_first_nodes && !node.is_first;
        ranks.push(if must_skip_first_rank { 1 } else { 0 });
    }

    // Push nodes to the right until every edge leads to a higher rank. The loop ends because the
    // edges have no cycle.
    while let Some(edge) = edges.iter().find(|edge| ranks[edge.right] <= ranks[edge.left]) {
        ranks[edge.right] = ranks[edge.left] + 1;
    }

    pull_nodes_towards_successors(&mut ranks, nodes, edges);
    ranks
}

/// Moves each node that has more outgoing than incoming edges to the rank just before its nearest
/// successor. This shortens its arrows. Nodes with `is_first` are not moved.
fn pull_nodes_towards_successors(ranks: &mut [usize], nodes: &[LayoutNode], edges: &[EdgeEnds]) {
    let mut movable: Vec<usize> = (0..nodes.len()).filter(|node| !nodes[*node].is_first).collect();
    // Go from right to left, so that a node's successors have moved before the node follows them.
    movable.sort_by_key(|node| std::cmp::Reverse(ranks[*node]));

    for node in movable {
        let successor_ranks: Vec<usize> =
            edges.iter().filter(|edge| edge.left == node).map(|edge| ranks[edge.right]).collect();
        let incoming_count = edges.iter().filter(|edge| edge.right == node).count();
        if successor_ranks.len() > incoming_count
            && let Some(&nearest_rank) = successor_ranks.iter().min()
        {
            ranks[node] = nearest_rank - 1;
        }
    }
}

/// Returns shifts that never decrease from top to bottom. Slots whose preferred shifts would make
/// them overlap form a group, and all get the group's mean shift.
///
/// For example, `[0, 30, 10]` becomes `[0, 20, 20]`: the second slot would push into the third, so
/// the two meet halfway.
fn average_conflicting_shifts(preferred_shifts: &[i32]) -> Vec<i32> {
    let mut groups: Vec<SlotGroup> = Vec::new();
    for &shift in preferred_shifts {
        // Start a group with this slot. While the group above prefers a larger downward shift, the
        // two groups would overlap, so merge them.
        let mut group = SlotGroup { shift_sum: shift, slot_count: 1 };
        while let Some(above) = groups.pop_if(|above| above.mean_shift() > group.mean_shift()) {
            group.shift_sum += above.shift_sum;
            group.slot_count += above.slot_count;
        }
        groups.push(group);
    }

    let mut shifts = Vec::new();
    for group in &groups {
        shifts.extend(std::iter::repeat_n(group.mean_shift(), group.slot_count));
    }
    shifts
}

/// Adjacent slots of a column that touch each other, and therefore move together.
struct SlotGroup {
    /// The sum of the shifts that the slots prefer, relative to a tightly packed column.
    shift_sum: i32,
    slot_count: usize,
}

impl SlotGroup {
    fn mean_shift(&self) -> i32 {
        self.shift_sum / count_to_i32(self.slot_count)
    }
}

#[derive(Clone, Copy)]
struct YRange {
    min: i32,
    max: i32,
}

impl YRange {
    fn is_empty(self) -> bool {
        self.min > self.max
    }

    fn intersect(self, other: Self) -> Self {
        Self { min: self.min.max(other.min), max: self.max.min(other.max) }
    }

    /// Returns the value in the range that is nearest to `y`, or `max` if the range is empty.
    fn nearest_to(self, y: i32) -> i32 {
        y.max(self.min).min(self.max)
    }
}

fn count_to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

impl ColumnGrid {
    /// Creates a grid with a slot for each node. Every second column stays free for labels.
    fn with_node_slots(nodes: &[LayoutNode], ranks: &[usize]) -> Self {
        let slots = nodes.iter().zip(ranks).map(|(node, rank)| ColumnSlot {
            column: 2 * rank,
            w: node.w,
            h: node.h,
            margin: BOX_MARGIN_PX,
            ..ColumnSlot::default()
        });
        Self { slots: slots.collect(), columns: Vec::new() }
    }

    /// Adds a slot for an arrow in each column between its nodes, and returns the chain of slot
    /// indices, including both nodes. The label is in the slot next to the right node.
    fn add_arrow_slots(&mut self, ends: EdgeEnds, label_width: i32) -> Vec<SlotId> {
        let mut chain = vec![ends.left];
        let right_column = self.slots[ends.right].column;
        for column in self.slots[ends.left].column + 1..right_column {
            let has_label = column + 1 == right_column;
            let (w, h) = if has_label {
                (label_width, LABEL_HEIGHT_PX)
            } else {
                (0, PASSING_ARROW_HEIGHT_PX)
            };
            chain.push(self.slots.len());
            self.slots.push(ColumnSlot {
                column,
                w,
                h,
                margin: ARROW_MARGIN_PX,
                ..ColumnSlot::default()
            });
        }
        chain.push(ends.right);

        for pair in chain.windows(2) {
            let (left, right) = (pair[0], pair[1]);
            self.slots[left].right_neighbours.push(right);
            self.slots[right].left_neighbours.push(left);
        }
        chain
    }

    /// Groups the slots by column, and makes each box tall enough for the ends of its arrows.
    fn assign_slots_to_columns(&mut self) {
        let column_count = self.slots.iter().map(|slot| slot.column + 1).max();
        self.columns = vec![Vec::new(); column_count.unwrap_or(0)];
        for (slot_id, slot) in self.slots.iter_mut().enumerate() {
            let arrow_end_count = slot.left_neighbours.len().max(slot.right_neighbours.len());
            if arrow_end_count > 1 {
                slot.h = slot.h.max(ARROW_END_SPACING_PX * (count_to_i32(arrow_end_count) + 1));
            }
            self.columns[slot.column].push(slot_id);
        }
    }

    /// Sorts each column by the mean y of the slots' neighbours, sweeping from the left and from
    /// the right in turn, and keeps the order with the fewest crossings.
    fn sort_to_reduce_crossings(&mut self) {
        let mut fewest_crossings = usize::MAX;
        let mut best_order = Vec::new();

        for pass in 0..REFINEMENT_PASSES {
            let start_side = if pass % 2 == 0 { Side::Left } else { Side::Right };
            // In half of the passes, reverse the slots that sort as equal, to escape a local
            // minimum.
            let reverse_ties = pass % 4 >= 2;
            self.sort_columns_from(start_side, reverse_ties);

            let crossings = self.count_crossings();
            if crossings < fewest_crossings {
                fewest_crossings = crossings;
                best_order.clone_from(&self.columns);
            }
        }
        self.columns = best_order;
    }

    /// Sweeps over the columns from `start_side`, and sorts each by its neighbours on that side.
    fn sort_columns_from(&mut self, start_side: Side, reverse_ties: bool) {
        let mut columns = Vec::from_iter(0..self.columns.len());
        if start_side == Side::Right {
            columns.reverse();
        }

        self.set_provisional_y();
        for column in columns {
            let mut order = std::mem::take(&mut self.columns[column]);
            if reverse_ties {
                order.reverse();
            }
            // The sort is stable, so slots with the same key keep their order, which may just have
            // been reversed.
            order.sort_by_key(|slot_id| self.mean_neighbour_y(*slot_id, &[start_side]));
            self.columns[column] = order;
            self.set_provisional_y_in_column(column);
        }
    }

    /// Sorts each column of labels by the order of the connected slots to its right, so that no
    /// arrows cross between a label and its box.
    fn sort_label_columns(&mut self) {
        self.set_provisional_y();
        for column in (1..self.columns.len()).step_by(2) {
            let mut order = std::mem::take(&mut self.columns[column]);
            order.sort_by_key(|slot_id| {
                (
                    self.mean_neighbour_y(*slot_id, &[Side::Right]),
                    self.mean_neighbour_y(*slot_id, &[Side::Left]),
                )
            });
            self.columns[column] = order;
            self.set_provisional_y_in_column(column);
        }
    }

    /// Swaps each box with its vertical neighbours wherever that reduces the number of crossings.
    /// The first `node_count` slots are the boxes.
    fn swap_to_reduce_crossings(&mut self, node_count: usize) {
        self.sort_label_columns();
        let mut fewest_crossings = self.count_crossings();
        for column in (0..self.columns.len()).step_by(2) {
            for position in 1..self.columns[column].len() {
                let pair = &self.columns[column][position - 1..=position];
                let has_box = pair.iter().any(|slot_id| *slot_id < node_count);
                if fewest_crossings == 0 || !has_box {
                    continue;
                }

                let previous_order = self.columns.clone();
                self.columns[column].swap(position - 1, position);
                self.sort_label_columns();
                let crossings = self.count_crossings();
                if crossings < fewest_crossings {
                    fewest_crossings = crossings;
                } else {
                    self.columns = previous_order;
                }
            }
        }
    }

    fn set_provisional_y(&mut self) {
        for column in 0..self.columns.len() {
            self.set_provisional_y_in_column(column);
        }
    }

    /// Spreads a column's slots evenly over provisional y positions, in their current order.
    ///
    /// All columns cover the same range, however many slots they have, so that positions in
    /// different columns can be compared.
    fn set_provisional_y_in_column(&mut self, column: usize) {
        let slot_count = count_to_i32(self.columns[column].len());
        for (position, slot_id) in (0..).zip(&self.columns[column]) {
            self.slots[*slot_id].center_y = PROVISIONAL_Y_SCALE * (2 * position + 1) / slot_count;
        }
    }

    /// Returns the mean y of a slot's neighbours on the given sides, or the slot's own y if it has
    /// no neighbours.
    fn mean_neighbour_y(&self, slot_id: SlotId, sides: &[Side]) -> i32 {
        let slot = &self.slots[slot_id];
        let neighbours = || sides.iter().flat_map(|side| slot.neighbours(*side));
        let sum: i32 = neighbours().map(|neighbour| self.slots[*neighbour].center_y).sum();
        sum.checked_div(count_to_i32(neighbours().count())).unwrap_or(slot.center_y)
    }

    /// Counts the crossings in the current order. The provisional y positions must be up to date.
    fn count_crossings(&self) -> usize {
        self.columns.iter().map(|column_slots| self.count_crossings_right_of(column_slots)).sum()
    }

    /// Counts the crossings between a column and the next. Two arrows cross if the one that starts
    /// higher ends lower.
    fn count_crossings_right_of(&self, column_slots: &[SlotId]) -> usize {
        // Go down the column. Each arrow crosses those that have started above it and end below it.
        let mut earlier_end_ys: Vec<i32> = Vec::new();
        let mut crossings = 0;
        for slot_id in column_slots {
            let end_ys: Vec<i32> = self.slots[*slot_id]
                .right_neighbours
                .iter()
                .map(|neighbour| self.slots[*neighbour].center_y)
                .collect();
            for end_y in &end_ys {
                crossings += earlier_end_ys.iter().filter(|earlier_y| *earlier_y > end_y).count();
            }
            earlier_end_ys.extend(end_ys);
        }
        crossings
    }

    /// Moves each slot towards the mean y of its neighbours, as far as the order of its column
    /// permits.
    fn assign_y_positions(&mut self) {
        for slot in &mut self.slots {
            slot.center_y = 0;
        }

        for _ in 0..REFINEMENT_PASSES {
            for column in 0..self.columns.len() {
                self.assign_y_in_column(column);
            }
            for column in (0..self.columns.len()).rev() {
                self.assign_y_in_column(column);
            }
        }
    }

    fn move_top_to_zero(&mut self) {
        let top = self.slots.iter().map(ColumnSlot::top).min().unwrap_or(0);
        for slot in &mut self.slots {
            slot.center_y -= top;
        }
    }

    /// Aligns an arrow's slots at the same y, across as many consecutive columns as have room.
    fn straighten_arrow(&mut self, mut slot_ids: &[SlotId]) {
        while let Some(&last) = slot_ids.last() {
            let (run_start, common_range) = self.find_trailing_slots_alignable_at_one_y(slot_ids);
            let center_y = common_range.nearest_to(self.slots[last].center_y);
            for &slot_id in &slot_ids[run_start..] {
                self.slots[slot_id].center_y = center_y;
            }
            slot_ids = &slot_ids[..run_start];
        }
    }

    /// Finds the longest run at the end of `slot_ids` whose slots can all move to the same y without
    /// overlapping other slots. Returns where the run starts, and the y values that suit all its slots.
    /// `slot_ids` must not be empty, and its last slot is always in the run.
    fn find_trailing_slots_alignable_at_one_y(&self, slot_ids: &[SlotId]) -> (usize, YRange) {
        let mut run_start = slot_ids.len() - 1;
        let mut common_range = self.non_overlapping_y_range(slot_ids[run_start]);
        while run_start > 0 {
            let narrowed =
                common_range.intersect(self.non_overlapping_y_range(slot_ids[run_start - 1]));
            if narrowed.is_empty() {
                break;
            }
            common_range = narrowed;
            run_start -= 1;
        }
        (run_start, common_range)
    }

    /// Returns the centre y values that a slot can have without overlapping another slot of its column.
    fn non_overlapping_y_range(&self, slot_id: SlotId) -> YRange {
        let slot = &self.slots[slot_id];
        let mut range = YRange { min: i32::MIN, max: i32::MAX };

        for &other_id in &self.columns[slot.column] {
            let other = &self.slots[other_id];
            let distance = slot.half_height_with_margin() + other.half_height_with_margin();
            if other.center_y < slot.center_y {
                range.min = range.min.max(other.center_y + distance);
            } else if other.center_y > slot.center_y {
                range.max = range.max.min(other.center_y - distance);
            }
        }
        range
    }

    /// Moves a column's slots as close to the mean y of their neighbours as they get without overlapping.
    ///
    /// Positions are measured as shifts from a tightly packed column. Then no slots overlap as long as no
    /// slot is shifted further down than the slot below it.
    fn assign_y_in_column(&mut self, column: usize) {
        let slot_ids = &self.columns[column];
        let packed_ys = self.tightly_packed_ys(slot_ids);

        let mut preferred_shifts = Vec::new();
        for (&slot_id, packed_y) in slot_ids.iter().zip(&packed_ys) {
            let preferred_y = self.mean_neighbour_y(slot_id, &[Side::Left, Side::Right]);
            preferred_shifts.push(preferred_y - packed_y);
        }

        let shifts = average_conflicting_shifts(&preferred_shifts);
        for (position, &slot_id) in slot_ids.iter().enumerate() {
            self.slots[slot_id].center_y = packed_ys[position] + shifts[position];
        }
    }

    /// Returns the centre that each slot would have if its column were packed tightly from y = 0.
    fn tightly_packed_ys(&self, column_slots: &[SlotId]) -> Vec<i32> {
        let mut packed_ys = Vec::new();
        let mut bottom = 0;
        for &slot_id in column_slots {
            let half_height = self.slots[slot_id].half_height_with_margin();
            packed_ys.push(bottom + half_height);
            bottom += 2 * half_height;
        }
        packed_ys
    }

    /// Returns the horizontal extent of each column. The gap after a column is wider if its arrows
    /// are steep.
    fn compute_column_x_extents(&self) -> Vec<ColumnSpan> {
        let mut spans = Vec::new();
        let mut left = 0;
        for column_slots in &self.columns {
            let width = column_slots.iter().map(|slot_id| self.slots[*slot_id].w).max();
            let right = left + width.unwrap_or(0);
            spans.push(ColumnSpan { left, right });

            // Make the gap two thirds of the steepest rise, so that the curves stay smooth.
            let gap = self.steepest_rise_right_of(column_slots) * 2 / 3;
            left = right + gap.clamp(MIN_COLUMN_GAP_PX, MAX_COLUMN_GAP_PX);
        }
        spans
    }

    /// Returns the largest vertical distance that an arrow covers between a column and the next.
    fn steepest_rise_right_of(&self, column_slots: &[SlotId]) -> i32 {
        let mut steepest = 0;
        for slot_id in column_slots {
            let slot = &self.slots[*slot_id];
            for neighbour in &slot.right_neighbours {
                let rise = (self.slots[*neighbour].center_y - slot.center_y).abs();
                steepest = rise.max(steepest);
            }
        }
        steepest
    }

    /// Returns the y coordinate at which an arrow meets a box. The arrows on one side of the box
    /// are spread out vertically, in the order of the slots that they lead to.
    fn arrow_end_y(&self, node: SlotId, side: Side, next_slot: SlotId) -> i32 {
        let slot = &self.slots[node];
        let next_y = self.slots[next_slot].center_y;
        let neighbours = slot.neighbours(side);
        let count_above =
            neighbours.iter().filter(|neighbour| self.slots[**neighbour].center_y < next_y).count();

        // The ends are one step apart and centred on the box. Count in half steps, because with an
        // even number of ends none is at the centre.
        let half_steps_from_center =
            2 * count_to_i32(count_above) + 1 - count_to_i32(neighbours.len());
        slot.center_y + ARROW_END_SPACING_PX * half_steps_from_center / 2
    }

    /// Computes an arrow's points and its label's rectangle. `chain` has the arrow's slots from
    /// left to right, including both boxes.
    fn compute_arrow_geometry(
        &self,
        chain: &[SlotId],
        edge: &LayoutEdge,
        spans: &[ColumnSpan],
    ) -> ArrowGeometry {
        let last = chain.len() - 1;
        let left_node = chain[0];
        let right_node = chain[last];
        let label_slot = chain[last - 1];
        let span_of = |slot: SlotId| spans[self.slots[slot].column];

        let start_y = self.arrow_end_y(left_node, Side::Right, chain[1]);
        let end_y = self.arrow_end_y(right_node, Side::Left, label_slot);
        let mut points = vec![(span_of(left_node).right, start_y)];
        for &slot in &chain[1..last] {
            let center_y = self.slots[slot].center_y;
            let ColumnSpan { left, right } = span_of(slot);
            points.extend([(left, center_y), (right, center_y)]);
        }
        points.push((span_of(right_node).left, end_y));

        let ColumnSpan { left, right } = span_of(label_slot);
        let label_x = (left + right - edge.label_width) / 2;
        let label_y = self.slots[label_slot].center_y - LABEL_HEIGHT_PX / 2;
        ArrowGeometry {
            points,
            is_backwards: left_node != edge.from,
            label: Rect::new(label_x, label_y, edge.label_width, LABEL_HEIGHT_PX),
        }
    }
}
