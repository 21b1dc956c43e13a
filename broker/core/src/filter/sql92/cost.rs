//! Estimates the work of evaluating an expression, before any message is known. The estimate
//! assumes that no operand of AND or OR is skipped, and that each property value is as long as all
//! properties of the message together.

use store::FilterCost;

use super::{CACHED_PROPERTIES, SqlComparisonOperator, SqlNode, SqlSubstringMatcher};
use crate::filter::PROPERTY_LOOKUP_COST;

/// The cost of visiting one node of the expression, in steps.
const NODE_STEPS: usize = 8;

impl SqlNode {
    /// The cost of an expression that has this root and names `property_count` distinct properties.
    pub(super) fn cost(&self, property_count: usize) -> FilterCost {
        let mut estimate = CostEstimate::default();
        for _ in 0..property_count.min(CACHED_PROPERTIES) {
            estimate.add_lookup();
        }
        estimate.add_node(self);
        estimate.0
    }
}

#[derive(Default)]
struct CostEstimate(FilterCost);

impl CostEstimate {
    /// Adds the cost of evaluating `node` and all of its operands.
    ///
    /// A cost has two parts: `fixed_steps`, and `steps_per_byte` for each byte of the message's
    /// properties. The second argument of [`Self::add_operand`] is the number of steps that the
    /// operator spends on each byte of the operand.
    fn add_node(&mut self, node: &SqlNode) {
        self.0.fixed_steps += NODE_STEPS;

        match node {
            SqlNode::Null | SqlNode::Bool(_) | SqlNode::Number(_) | SqlNode::Text(_) => {}
            SqlNode::Property(name) | SqlNode::PropertyAsCondition(name) => {
                self.add_property(*name);
            }
            SqlNode::Negated(name) => {
                self.add_property(*name);
                self.0.steps_per_byte += 1;
            }
            SqlNode::Not(operand) | SqlNode::IsNull(operand) => self.add_node(operand),
            SqlNode::And(conditions) | SqlNode::Or(conditions) => {
                for condition in &conditions.operands {
                    self.add_node(condition);
                }
            }
            SqlNode::Compare(operator, left, right) => {
                // A test for equality with a literal reads no more bytes than the literal has,
                // however long the left operand is.
                let is_bounded_by_text = *operator == SqlComparisonOperator::Equal
                    && matches!(**right, SqlNode::Text(_));
                self.add_operand(left, usize::from(!is_bounded_by_text));
                self.add_operand(right, 1);
            }
            SqlNode::Between(value, low, high) => {
                // The value is parsed once for each bound.
                self.add_operand(value, 2);
                self.add_operand(low, 1);
                self.add_operand(high, 1);
            }
            SqlNode::In(name, texts) => {
                // The list is sorted, so the evaluation does a binary search.
                let comparisons = 1 + texts.len().max(1).ilog2() as usize;
                let longest = texts.iter().map(|text| text.len()).max().unwrap_or(0);
                self.add_property(*name);
                self.0.fixed_steps += comparisons * (NODE_STEPS + longest);
            }
            SqlNode::Substring {
                operand, matcher, ..
            } => {
                // `CONTAINS` scans the whole operand. `STARTSWITH` and `ENDSWITH` read only as many
                // bytes as the search text has.
                let is_search = matches!(matcher, SqlSubstringMatcher::Within(_));
                self.add_operand(operand, usize::from(is_search));
                self.0.fixed_steps += matcher.text().len();
            }
            SqlNode::Like(operand, pattern) => {
                self.add_operand(operand, pattern.max_steps_per_byte());
                self.0.fixed_steps += pattern.token_count();
            }
        }
    }

    /// Adds an operand whose text is processed with `steps_per_byte` steps for each byte.
    fn add_operand(&mut self, operand: &SqlNode, steps_per_byte: usize) {
        self.add_node(operand);
        match operand {
            SqlNode::Text(text) => self.0.fixed_steps += steps_per_byte * text.len(),
            SqlNode::Property(_) => self.0.steps_per_byte += steps_per_byte,
            _ => {}
        }
    }

    /// Adds a use of the property with index `name`. A property that is not cached is looked up
    /// again for each use.
    fn add_property(&mut self, name: usize) {
        if name >= CACHED_PROPERTIES {
            self.add_lookup();
        }
    }

    fn add_lookup(&mut self) {
        self.0.fixed_steps += PROPERTY_LOOKUP_COST.fixed_steps;
        self.0.steps_per_byte += PROPERTY_LOOKUP_COST.steps_per_byte;
    }
}
