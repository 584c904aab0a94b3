//! Places boxes in columns, so that arrows lead from left to right (Sugiyama, Tagawa and Toda, 1981).
//!
//! An arrow has a slot of its own in each column that it passes, and its label is in one of them. So no arrow crosses
//! a box or a label.

use super::super::shapes::Rect;

/// The height of a label.
pub const LABEL_HEIGHT_PX: i32 = 18;

/// The distance between the ends of arrows at one side of a box.
const ARROW_END_SPACING_PX: i32 = 11;

/// The number of passes that improve the order and the heights.
const REFINEMENT_PASSES: usize = 24;

pub struct LayoutNode {
    pub w: i32,
    pub h: i32,
    /// Whether it stays in the first column.
    pub is_first: bool,
}

/// An arrow between two different items. Earlier ones are the last to be turned against the direction.
pub struct LayoutEdge {
    pub from: usize,
    pub to: usize,
    /// The width of its label.
    pub w: i32,
}

pub struct ArrowGeometry {
    /// From left to right. A curve joins the first two points, a straight line the next two, and so on.
    pub points: Vec<(i32, i32)>,
    /// Whether its head is at the left end.
    pub is_backwards: bool,
    pub label: Rect,
}

#[derive(Default)]
pub struct LayeredLayout {
    pub boxes: Vec<Rect>,
    pub routes: Vec<ArrowGeometry>,
    pub width: i32,
    pub height: i32,
}

/// The place of an item, or of an arrow in one column.
#[derive(Default)]
struct ColumnSlot {
    column: usize,
    w: i32,
    h: i32,
    /// The free space above it and below it.
    margin: i32,
    middle: i32,
    /// Its neighbours in the columns to the left and to the right.
    sides: [Vec<usize>; 2],
}

impl ColumnSlot {
    /// Half of the height that it takes in its column.
    fn half_height_with_margin(&self) -> i32 {
        self.h / 2 + self.margin
    }
}

struct ColumnGrid {
    /// The items come first.
    slots: Vec<ColumnSlot>,
    /// The slots of each column, from the top.
    columns: Vec<Vec<usize>>,
}

pub fn compute_layout(items: &[LayoutNode], arrows: &[LayoutEdge]) -> LayeredLayout {
    let ends = orient_edges_acyclic(items.len(), arrows);
    let ranks = compute_node_ranks(items, &ends);
    let slots = items.iter().zip(&ranks).map(|(item, rank)| ColumnSlot {
        column: 2 * rank,
        w: item.w,
        h: item.h,
        margin: 9,
        ..ColumnSlot::default()
    });
    let mut grid = ColumnGrid {
        slots: slots.collect(),
        columns: Vec::new(),
    };
    let chain = |(arrow, ends): (&LayoutEdge, &[usize; 2])| grid.add_arrow_slots(*ends, arrow.w);
    let chains = Vec::from_iter(arrows.iter().zip(&ends).map(chain));
    grid.assign_slots_to_columns();
    grid.sort_to_reduce_crossings();
    grid.swap_to_reduce_crossings(items.len());
    grid.assign_y_positions();
    for chain in &chains {
        grid.straighten_arrow(&chain[1..chain.len() - 1]);
    }
    let top = grid.slots.iter().map(|it| it.middle - it.h / 2).min();
    for slot in &mut grid.slots {
        slot.middle -= top.unwrap_or(0);
    }
    let spans = grid.column_x_ranges();
    let mut layout = LayeredLayout::default();
    layout.width = spans.last().map_or(0, |(_, right)| *right);
    let bottoms = grid.slots.iter().map(|slot| slot.middle + slot.h / 2);
    layout.height = bottoms.max().unwrap_or(0);
    for slot in &grid.slots[..items.len()] {
        let (left, right) = spans[slot.column];
        let top = slot.middle - slot.h / 2;
        layout
            .boxes
            .push(Rect::new(left, top, right - left, slot.h));
    }
    for (chain, arrow) in chains.iter().zip(arrows) {
        layout
            .routes
            .push(grid.compute_arrow_geometry(chain, arrow, &spans));
    }
    layout
}

/// The left and the right end of each arrow. One that would close a circle is turned.
fn orient_edges_acyclic(count: usize, arrows: &[LayoutEdge]) -> Vec<[usize; 2]> {
    let mut next = vec![Vec::new(); count];
    let mut all = Vec::new();
    for &LayoutEdge { from, to, .. } in arrows {
        let mut reached = vec![false; count];
        let mut open = vec![to];
        while let Some(item) = open.pop() {
            if !std::mem::replace(&mut reached[item], true) {
                open.extend(&next[item]);
            }
        }
        let [left, right] = if reached[from] {
            [to, from]
        } else {
            [from, to]
        };
        next[left].push(right);
        all.push([left, right]);
    }
    all
}

/// The longest path to each item. Then an item moves right as far as that shortens its arrows.
fn compute_node_ranks(items: &[LayoutNode], ends: &[[usize; 2]]) -> Vec<usize> {
    let start = usize::from(items.iter().any(|item| item.is_first));
    let first = |item: &LayoutNode| if item.is_first { 0 } else { start };
    let mut ranks = Vec::from_iter(items.iter().map(first));
    while let Some(&[left, right]) = ends
        .iter()
        .find(|[left, right]| ranks[*right] <= ranks[*left])
    {
        ranks[right] = ranks[left] + 1;
    }
    let mut movable = Vec::from_iter((0..items.len()).filter(|nth| !items[*nth].is_first));
    movable.sort_by_key(|nth| std::cmp::Reverse(ranks[*nth]));
    for nth in movable {
        let at = |side: usize| ends.iter().filter(move |ends| ends[side] == nth);
        let nearest = at(0).map(|[_, right]| ranks[*right]).min();
        if let Some(nearest) = nearest.filter(|_| at(0).count() > at(1).count()) {
            ranks[nth] = nearest - 1;
        }
    }
    ranks
}

fn count_to_i32(all: usize) -> i32 {
    i32::try_from(all).unwrap_or(i32::MAX)
}

impl ColumnGrid {
    /// Gives the slots of an arrow from its left item to its right one. The label is next to the right one.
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
            self.slots[pair[0]].sides[1].push(pair[1]);
            self.slots[pair[1]].sides[0].push(pair[0]);
        }
        chain
    }

    /// Also makes each box high enough for the ends of its arrows.
    fn assign_slots_to_columns(&mut self) {
        let columns = self.slots.iter().map(|slot| slot.column + 1).max();
        self.columns = vec![Vec::new(); columns.unwrap_or(0)];
        for (nth, slot) in self.slots.iter_mut().enumerate() {
            let ends = slot.sides[0].len().max(slot.sides[1].len());
            if ends > 1 {
                slot.h = slot.h.max(ARROW_END_SPACING_PX * (count_to_i32(ends) + 1));
            }
            self.columns[slot.column].push(nth);
        }
    }

    /// Sorts each column by the mean place of its neighbours, from the left and from the right in turn, and keeps the
    /// order with the fewest crossings.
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
                let mut own = std::mem::take(&mut self.columns[column]);
                // Equal slots change places now and then, which may lead out of a poor order.
                if pass % 4 >= 2 {
                    own.reverse();
                }
                own.sort_by_key(|nth| self.mean_neighbour_y(*nth, &[side]));
                self.columns[column] = own;
                self.set_provisional_y_in_column(column);
            }
            let crossings = self.count_crossings();
            if crossings < best.0 {
                best = (crossings, self.columns.clone());
            }
        }
        self.columns = best.1;
    }

    /// Gives the labels the order of the boxes behind them, so that no arrows cross between the two.
    fn sort_label_columns(&mut self) {
        self.set_provisional_y();
        for column in (1..self.columns.len()).step_by(2) {
            let mut own = std::mem::take(&mut self.columns[column]);
            own.sort_by_key(|nth| {
                (
                    self.mean_neighbour_y(*nth, &[1]),
                    self.mean_neighbour_y(*nth, &[0]),
                )
            });
            self.columns[column] = own;
            self.set_provisional_y_in_column(column);
        }
    }

    /// Swaps each box with its neighbours where that saves a crossing. The first `items` slots are the boxes.
    fn swap_to_reduce_crossings(&mut self, items: usize) {
        self.sort_label_columns();
        let mut fewest = self.count_crossings();
        for column in (0..self.columns.len()).step_by(2) {
            for place in 1..self.columns[column].len() {
                let pair = &self.columns[column][place - 1..=place];
                if fewest == 0 || pair.iter().all(|nth| *nth >= items) {
                    continue;
                }
                let before = self.columns.clone();
                self.columns[column].swap(place - 1, place);
                self.sort_label_columns();
                match self.count_crossings() {
                    crossings if crossings < fewest => fewest = crossings,
                    _ => self.columns = before,
                }
            }
        }
    }

    fn set_provisional_y(&mut self) {
        (0..self.columns.len()).for_each(|column| self.set_provisional_y_in_column(column));
    }

    /// Gives the slots of a column provisional heights in their order.
    fn set_provisional_y_in_column(&mut self, column: usize) {
        let total = count_to_i32(self.columns[column].len());
        for (place, nth) in (0..).zip(&self.columns[column]) {
            self.slots[*nth].middle = 10_000 * (2 * place + 1) / total;
        }
    }

    /// The mean height of a slot's neighbours at these sides, or its own.
    fn mean_neighbour_y(&self, nth: usize, sides: &[usize]) -> i32 {
        let slot = &self.slots[nth];
        let all = || sides.iter().flat_map(|side| &slot.sides[*side]);
        let sum: i32 = all().map(|other| self.slots[*other].middle).sum();
        sum.checked_div(count_to_i32(all().count()))
            .unwrap_or(slot.middle)
    }

    fn count_crossings(&self) -> usize {
        let in_column = |column: &Vec<usize>| {
            let mut above = Vec::new();
            let mut crossings = 0;
            for nth in column {
                let next = self.slots[*nth].sides[1].iter();
                let own = Vec::from_iter(next.map(|other| self.slots[*other].middle));
                let crossed = |end: &i32| above.iter().filter(|other| *other > end).count();
                crossings += own.iter().map(crossed).sum::<usize>();
                above.extend(own);
            }
            crossings
        };
        self.columns.iter().map(in_column).sum()
    }

    /// Moves each slot as near to its neighbours as the order of its column permits.
    fn assign_y_positions(&mut self) {
        self.slots.iter_mut().for_each(|slot| slot.middle = 0);
        for pass in 0..2 * REFINEMENT_PASSES {
            let last = self.columns.len().saturating_sub(1);
            for step in 0..self.columns.len() {
                self.assign_y_in_column(if pass % 2 == 0 { step } else { last - step });
            }
        }
    }

    /// Puts the slots of an arrow at one height, for as many columns as have room for that.
    fn straighten_arrow(&mut self, mut slots: &[usize]) {
        while let Some(last) = slots.last() {
            let mut low = i32::MIN;
            let mut high = i32::MAX;
            let mut length = 0;
            for (top, bottom) in slots.iter().rev().map(|nth| self.free_y_range(*nth)) {
                if length > 0 && low.max(top) > high.min(bottom) {
                    break;
                }
                (low, high, length) = (low.max(top), high.min(bottom), length + 1);
            }
            let middle = self.slots[*last].middle.max(low).min(high);
            let (rest, run) = slots.split_at(slots.len() - length);
            run.iter().for_each(|nth| self.slots[*nth].middle = middle);
            slots = rest;
        }
    }

    /// The highest and the lowest middle that a slot can have between its neighbours in the column.
    fn free_y_range(&self, nth: usize) -> (i32, i32) {
        let own = &self.slots[nth];
        let mut room = (i32::MIN, i32::MAX);
        for other in self.columns[own.column].iter().map(|it| &self.slots[*it]) {
            let distance = own.half_height_with_margin() + other.half_height_with_margin();
            if other.middle < own.middle {
                room.0 = room.0.max(other.middle + distance);
            } else if other.middle > own.middle {
                room.1 = room.1.min(other.middle - distance);
            }
        }
        room
    }

    /// Slots that would overlap become a group, which lies at the mean of their wishes.
    fn assign_y_in_column(&mut self, column: usize) {
        let mut offsets = Vec::new();
        let mut bottom = 0;
        // The sum of each group's wishes for the top of the column, and its size.
        let mut groups: Vec<(i32, usize)> = Vec::new();
        for nth in &self.columns[column] {
            let half = self.slots[*nth].half_height_with_margin();
            offsets.push(bottom + half);
            let mut group = (self.mean_neighbour_y(*nth, &[0, 1]) - bottom - half, 1);
            bottom += 2 * half;
            let mean = |(sum, size): (i32, usize)| sum / count_to_i32(size);
            while let Some(above) = groups.pop_if(|above| mean(*above) > mean(group)) {
                group = (above.0 + group.0, above.1 + group.1);
            }
            groups.push(group);
        }
        let tops = groups.into_iter();
        let tops = tops.flat_map(|(sum, size)| std::iter::repeat_n(sum / count_to_i32(size), size));
        for ((nth, offset), top) in self.columns[column].iter().zip(offsets).zip(tops) {
            self.slots[*nth].middle = top + offset;
        }
    }

    /// The left and right edge of each column. Steep curves get a wider gap.
    fn column_x_ranges(&self) -> Vec<(i32, i32)> {
        let mut all = Vec::new();
        let mut left = 0;
        for column in &self.columns {
            let slots = || column.iter().map(|nth| &self.slots[*nth]);
            let right = left + slots().map(|slot| slot.w).max().unwrap_or(0);
            let rise = |slot: &ColumnSlot| {
                let next = slot.sides[1].iter().map(|other| self.slots[*other].middle);
                next.map(|middle| (middle - slot.middle).abs()).max()
            };
            all.push((left, right));
            left = right + (slots().filter_map(rise).max().unwrap_or(0) * 2 / 3).clamp(32, 110);
        }
        all
    }

    /// The height at which an arrow meets a box. The arrows of one side are spread in the order of their next slots.
    fn arrow_end_y(&self, item: usize, side: usize, next: usize) -> i32 {
        let slot = &self.slots[item];
        let height = self.slots[next].middle;
        let all = &slot.sides[side];
        let above = all.iter().filter(|it| self.slots[**it].middle < height);
        slot.middle
            + ARROW_END_SPACING_PX * (2 * count_to_i32(above.count()) + 1 - count_to_i32(all.len()))
                / 2
    }

    fn compute_arrow_geometry(
        &self,
        chain: &[usize],
        arrow: &LayoutEdge,
        spans: &[(i32, i32)],
    ) -> ArrowGeometry {
        let last = chain.len() - 1;
        let span = |nth: usize| spans[self.slots[chain[nth]].column];
        let mut points = vec![(span(0).1, self.arrow_end_y(chain[0], 1, chain[1]))];
        for (nth, slot) in chain.iter().enumerate().take(last).skip(1) {
            let middle = self.slots[*slot].middle;
            let (left, right) = span(nth);
            points.extend([(left, middle), (right, middle)]);
        }
        points.push((
            span(last).0,
            self.arrow_end_y(chain[last], 0, chain[last - 1]),
        ));
        let middle = self.slots[chain[last - 1]].middle;
        let (left, right) = span(last - 1);
        let x = (left + right - arrow.w) / 2;
        ArrowGeometry {
            points,
            is_backwards: chain[0] != arrow.from,
            label: Rect::new(x, middle - LABEL_HEIGHT_PX / 2, arrow.w, LABEL_HEIGHT_PX),
        }
    }
}
