//! Places boxes in columns, so that arrows lead from left to right (Sugiyama, Tagawa and Toda,
//! 1981).
//!
//! Each arrow gets a slot in every column that it passes, and one of these slots holds its label.
//! Thus no arrow crosses a box or a label.

use super::super::shapes::Rect;

pub const LABEL_HEIGHT_PX: i32 = 18;

/// The vertical distance between adjacent arrow ends on one side of a box.
const ARROW_END_SPACING_PX: i32 = 11;

/// The number of passes that refine the order and the y positions of the slots.
const REFINEMENT_PASSES: usize = 24;

pub struct LayoutNode {
    pub w: i32,
    pub h: i32,
    /// Whether the node must stay in the first column.
    pub is_first: bool,
}

/// An arrow between two different nodes, given by index. To break a cycle, the layout reverses
/// later edges rather than earlier ones.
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

/// The space that a node, or an arrow passing through, occupies in one column.
#[derive(Default)]
struct ColumnSlot {
    column: usize,
    w: i32,
    h: i32,
    /// The free space above and below the slot, in pixels.
    margin: i32,
    center_y: i32,
    /// The indices of the connected slots in the column to the left (`[0]`) and to the right
    /// (`[1]`).
    neighbours: [Vec<usize>; 2],
}

impl ColumnSlot {
    /// Returns half of the height that the slot occupies in its column, including the margin.
    fn half_height_with_margin(&self) -> i32 {
        self.h / 2 + self.margin
    }
}

struct ColumnGrid {
    /// All slots: first one for each node, then the arrows' slots.
    slots: Vec<ColumnSlot>,
    /// The slot indices of each column, from top to bottom.
    columns: Vec<Vec<usize>>,
}

pub fn compute_layout(nodes: &[LayoutNode], arrows: &[LayoutEdge]) -> LayeredLayout {
    let ends = orient_edges_acyclic(nodes.len(), arrows);
    let ranks = compute_node_ranks(nodes, &ends);
    let slots = nodes.iter().zip(&ranks).map(|(node, rank)| ColumnSlot {
        column: 2 * rank,
        w: node.w,
        h: node.h,
        margin: 9,
        ..ColumnSlot::default()
    });
    let mut grid = ColumnGrid {
        slots: slots.collect(),
        columns: Vec::new(),
    };

    let add_chain =
        |(arrow, ends): (&LayoutEdge, &[usize; 2])| grid.add_arrow_slots(*ends, arrow.label_width);
    let chains = Vec::from_iter(arrows.iter().zip(&ends).map(add_chain));

    grid.assign_slots_to_columns();
    grid.sort_to_reduce_crossings();
    grid.swap_to_reduce_crossings(nodes.len());
    grid.assign_y_positions();
    for chain in &chains {
        grid.straighten_arrow(&chain[1..chain.len() - 1]);
    }

    let top = grid
        .slots
        .iter()
        .map(|slot| slot.center_y - slot.h / 2)
        .min();
    for slot in &mut grid.slots {
        slot.center_y -= top.unwrap_or(0);
    }

    let spans = grid.column_x_ranges();
    let bottoms = grid.slots.iter().map(|slot| slot.center_y + slot.h / 2);
    let mut layout = LayeredLayout {
        width: spans.last().map_or(0, |(_, right)| *right),
        height: bottoms.max().unwrap_or(0),
        ..LayeredLayout::default()
    };
    for slot in &grid.slots[..nodes.len()] {
        let (left, right) = spans[slot.column];
        let top = slot.center_y - slot.h / 2;
        layout
            .boxes
            .push(Rect::new(left, top, right - left, slot.h));
    }

    for (chain, arrow) in chains.iter().zip(arrows) {
        layout
            .arrows
            .push(grid.compute_arrow_geometry(chain, arrow, &spans));
    }
    layout
}

/// Returns the left and right node of each edge. An edge that would close a cycle is reversed.
fn orient_edges_acyclic(node_count: usize, arrows: &[LayoutEdge]) -> Vec<[usize; 2]> {
    let mut successors = vec![Vec::new(); node_count];
    let mut oriented = Vec::new();

    for &LayoutEdge { from, to, .. } in arrows {
        let mut reached = vec![false; node_count];
        let mut stack = vec![to];
        while let Some(node) = stack.pop() {
            if !std::mem::replace(&mut reached[node], true) {
                stack.extend(&successors[node]);
            }
        }

        let [left, right] = if reached[from] {
            [to, from]
        } else {
            [from, to]
        };
        successors[left].push(right);
        oriented.push([left, right]);
    }
    oriented
}

/// Assigns each node a rank (its column among the boxes): the length of the longest path to the
/// node. A node with more outgoing than incoming edges then moves right, which shortens its arrows.
fn compute_node_ranks(nodes: &[LayoutNode], ends: &[[usize; 2]]) -> Vec<usize> {
    let start = usize::from(nodes.iter().any(|node| node.is_first));
    let initial_rank = |node: &LayoutNode| if node.is_first { 0 } else { start };
    let mut ranks = Vec::from_iter(nodes.iter().map(initial_rank));
    while let Some(&[left, right]) = ends
        .iter()
        .find(|[left, right]| ranks[*right] <= ranks[*left])
    {
        ranks[right] = ranks[left] + 1;
    }

    let mut movable = Vec::from_iter((0..nodes.len()).filter(|index| !nodes[*index].is_first));
    movable.sort_by_key(|index| std::cmp::Reverse(ranks[*index]));
    for index in movable {
        let edges_at = |side: usize| ends.iter().filter(move |ends| ends[side] == index);
        let nearest = edges_at(0).map(|[_, right]| ranks[*right]).min();
        if let Some(nearest) = nearest
            && edges_at(0).count() > edges_at(1).count()
        {
            ranks[index] = nearest - 1;
        }
    }
    ranks
}

fn count_to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

impl ColumnGrid {
    /// Adds a slot for an arrow in each column between its nodes, and returns the chain of slot
    /// indices, including both nodes. The label is in the slot next to the right node.
    fn add_arrow_slots(&mut self, [left, right]: [usize; 2], w: i32) -> Vec<usize> {
        let mut chain = vec![left];
        let end = self.slots[right].column;
        for column in self.slots[left].column + 1..end {
            let (w, h) = if column + 1 == end {
                (w, LABEL_HEIGHT_PX)
            } else {
                (0, 4)
            };
            chain.push(self.slots.len());
            self.slots.push(ColumnSlot {
                column,
                w,
                h,
                margin: 4,
                ..ColumnSlot::default()
            });
        }
        chain.push(right);

        for pair in chain.windows(2) {
            self.slots[pair[0]].neighbours[1].push(pair[1]);
            self.slots[pair[1]].neighbours[0].push(pair[0]);
        }
        chain
    }

    /// Groups the slots by column, and makes each box tall enough for the ends of its arrows.
    fn assign_slots_to_columns(&mut self) {
        let columns = self.slots.iter().map(|slot| slot.column + 1).max();
        self.columns = vec![Vec::new(); columns.unwrap_or(0)];
        for (index, slot) in self.slots.iter_mut().enumerate() {
            let ends = slot.neighbours[0].len().max(slot.neighbours[1].len());
            if ends > 1 {
                slot.h = slot.h.max(ARROW_END_SPACING_PX * (count_to_i32(ends) + 1));
            }
            self.columns[slot.column].push(index);
        }
    }

    /// Sorts each column by the mean y of the slots' neighbours, sweeping from the left and from
    /// the right in turn, and keeps the order with the fewest crossings.
    fn sort_to_reduce_crossings(&mut self) {
        let mut best = (usize::MAX, Vec::new());
        for pass in 0..REFINEMENT_PASSES {
            let side = pass % 2;
            let mut columns = Vec::from_iter(0..self.columns.len());
            if side == 1 {
                columns.reverse();
            }

            self.set_provisional_y();
            for column in columns {
                let mut order = std::mem::take(&mut self.columns[column]);
                // In half of the passes, reverse the slots that sort as equal, to escape a local
                // minimum.
                if pass % 4 >= 2 {
                    order.reverse();
                }
                order.sort_by_key(|index| self.mean_neighbour_y(*index, &[side]));
                self.columns[column] = order;
                self.set_provisional_y_in_column(column);
            }

            let crossings = self.count_crossings();
            if crossings < best.0 {
                best = (crossings, self.columns.clone());
            }
        }
        self.columns = best.1;
    }

    /// Sorts each column of labels by the order of the boxes to its right, so that no arrows cross
    /// between a label and its box.
    fn sort_label_columns(&mut self) {
        self.set_provisional_y();
        for column in (1..self.columns.len()).step_by(2) {
            let mut order = std::mem::take(&mut self.columns[column]);
            order.sort_by_key(|index| {
                (
                    self.mean_neighbour_y(*index, &[1]),
                    self.mean_neighbour_y(*index, &[0]),
                )
            });
            self.columns[column] = order;
            self.set_provisional_y_in_column(column);
        }
    }

    /// Swaps vertically adjacent boxes wherever that removes a crossing. The first `node_count`
    /// slots are the boxes.
    fn swap_to_reduce_crossings(&mut self, node_count: usize) {
        self.sort_label_columns();
        let mut fewest = self.count_crossings();
        for column in (0..self.columns.len()).step_by(2) {
            for position in 1..self.columns[column].len() {
                let pair = &self.columns[column][position - 1..=position];
                if fewest == 0 || pair.iter().all(|index| *index >= node_count) {
                    continue;
                }

                let previous_order = self.columns.clone();
                self.columns[column].swap(position - 1, position);
                self.sort_label_columns();
                match self.count_crossings() {
                    crossings if crossings < fewest => fewest = crossings,
                    _ => self.columns = previous_order,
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
    fn set_provisional_y_in_column(&mut self, column: usize) {
        let total = count_to_i32(self.columns[column].len());
        for (position, index) in (0..).zip(&self.columns[column]) {
            self.slots[*index].center_y = 10_000 * (2 * position + 1) / total;
        }
    }

    /// Returns the mean y of a slot's neighbours on the given sides, or the slot's own y if it has
    /// no neighbours.
    fn mean_neighbour_y(&self, index: usize, sides: &[usize]) -> i32 {
        let slot = &self.slots[index];
        let neighbours = || sides.iter().flat_map(|side| &slot.neighbours[*side]);
        let sum: i32 = neighbours()
            .map(|neighbour| self.slots[*neighbour].center_y)
            .sum();
        sum.checked_div(count_to_i32(neighbours().count()))
            .unwrap_or(slot.center_y)
    }

    fn count_crossings(&self) -> usize {
        let crossings_in_column = |column: &Vec<usize>| {
            let mut ends_above = Vec::new();
            let mut crossings = 0;
            for index in column {
                let end_ys: Vec<_> = self.slots[*index].neighbours[1]
                    .iter()
                    .map(|neighbour| self.slots[*neighbour].center_y)
                    .collect();
                let count_crossed =
                    |end: &i32| ends_above.iter().filter(|other| *other > end).count();
                crossings += end_ys.iter().map(count_crossed).sum::<usize>();
                ends_above.extend(end_ys);
            }
            crossings
        };
        self.columns.iter().map(crossings_in_column).sum()
    }

    /// Moves each slot as close to its neighbours' y as the order of its column permits.
    fn assign_y_positions(&mut self) {
        for slot in &mut self.slots {
            slot.center_y = 0;
        }

        for pass in 0..2 * REFINEMENT_PASSES {
            let last = self.columns.len().saturating_sub(1);
            for step in 0..self.columns.len() {
                self.assign_y_in_column(if pass % 2 == 0 { step } else { last - step });
            }
        }
    }

    /// Aligns an arrow's slots at the same y, across as many consecutive columns as have room.
    fn straighten_arrow(&mut self, mut slots: &[usize]) {
        while let Some(last) = slots.last() {
            let mut low = i32::MIN;
            let mut high = i32::MAX;
            let mut length = 0;
            for (top, bottom) in slots.iter().rev().map(|index| self.free_y_range(*index)) {
                if length > 0 && low.max(top) > high.min(bottom) {
                    break;
                }
                (low, high, length) = (low.max(top), high.min(bottom), length + 1);
            }

            let center_y = self.slots[*last].center_y.max(low).min(high);
            let (rest, run) = slots.split_at(slots.len() - length);
            for index in run {
                self.slots[*index].center_y = center_y;
            }
            slots = rest;
        }
    }

    /// Returns the smallest and largest centre y that a slot can have without overlapping another
    /// slot of its column.
    fn free_y_range(&self, index: usize) -> (i32, i32) {
        let slot = &self.slots[index];
        let mut range = (i32::MIN, i32::MAX);
        for other in self.columns[slot.column]
            .iter()
            .map(|other_index| &self.slots[*other_index])
        {
            let distance = slot.half_height_with_margin() + other.half_height_with_margin();
            if other.center_y < slot.center_y {
                range.0 = range.0.max(other.center_y + distance);
            } else if other.center_y > slot.center_y {
                range.1 = range.1.min(other.center_y - distance);
            }
        }
        range
    }

    /// Moves a column's slots to their preferred y. Slots that would overlap are merged into a
    /// group, which is placed at the mean of their preferred positions.
    fn assign_y_in_column(&mut self, column: usize) {
        let mut offsets = Vec::new();
        let mut bottom = 0;
        // For each group: the sum of the column offsets that its slots prefer, and the number of
        // slots.
        let mut groups: Vec<(i32, usize)> = Vec::new();
        for index in &self.columns[column] {
            let half = self.slots[*index].half_height_with_margin();
            offsets.push(bottom + half);
            let mut group = (self.mean_neighbour_y(*index, &[0, 1]) - bottom - half, 1);
            bottom += 2 * half;

            let mean = |(sum, size): (i32, usize)| sum / count_to_i32(size);
            while let Some(above) = groups.pop_if(|above| mean(*above) > mean(group)) {
                group = (above.0 + group.0, above.1 + group.1);
            }
            groups.push(group);
        }

        let tops = groups
            .into_iter()
            .flat_map(|(sum, size)| std::iter::repeat_n(sum / count_to_i32(size), size));
        for ((index, offset), top) in self.columns[column].iter().zip(offsets).zip(tops) {
            self.slots[*index].center_y = top + offset;
        }
    }

    /// Returns the left and right x of each column. The gap after a column is wider if its arrows
    /// are steep.
    fn column_x_ranges(&self) -> Vec<(i32, i32)> {
        let mut ranges = Vec::new();
        let mut left = 0;
        for column in &self.columns {
            let slots = || column.iter().map(|index| &self.slots[*index]);
            let right = left + slots().map(|slot| slot.w).max().unwrap_or(0);
            let max_rise = |slot: &ColumnSlot| {
                let next_ys = slot.neighbours[1]
                    .iter()
                    .map(|other| self.slots[*other].center_y);
                next_ys
                    .map(|center_y| (center_y - slot.center_y).abs())
                    .max()
            };
            ranges.push((left, right));
            left = right + (slots().filter_map(max_rise).max().unwrap_or(0) * 2 / 3).clamp(32, 110);
        }
        ranges
    }

    /// Returns the y coordinate at which an arrow meets a box. The arrows on one side of the box
    /// are spread out vertically, in the order of the slots that they lead to.
    fn arrow_end_y(&self, node: usize, side: usize, next: usize) -> i32 {
        let slot = &self.slots[node];
        let next_y = self.slots[next].center_y;
        let neighbours = &slot.neighbours[side];
        let above = neighbours
            .iter()
            .filter(|neighbour| self.slots[**neighbour].center_y < next_y);
        slot.center_y
            + ARROW_END_SPACING_PX
                * (2 * count_to_i32(above.count()) + 1 - count_to_i32(neighbours.len()))
                / 2
    }

    fn compute_arrow_geometry(
        &self,
        chain: &[usize],
        arrow: &LayoutEdge,
        spans: &[(i32, i32)],
    ) -> ArrowGeometry {
        let last = chain.len() - 1;
        let span = |index: usize| spans[self.slots[chain[index]].column];
        let mut points = vec![(span(0).1, self.arrow_end_y(chain[0], 1, chain[1]))];
        for (index, slot) in chain.iter().enumerate().take(last).skip(1) {
            let center_y = self.slots[*slot].center_y;
            let (left, right) = span(index);
            points.extend([(left, center_y), (right, center_y)]);
        }
        points.push((
            span(last).0,
            self.arrow_end_y(chain[last], 0, chain[last - 1]),
        ));

        let center_y = self.slots[chain[last - 1]].center_y;
        let (left, right) = span(last - 1);
        let x = (left + right - arrow.label_width) / 2;
        ArrowGeometry {
            points,
            is_backwards: chain[0] != arrow.from,
            label: Rect::new(
                x,
                center_y - LABEL_HEIGHT_PX / 2,
                arrow.label_width,
                LABEL_HEIGHT_PX,
            ),
        }
    }
}
