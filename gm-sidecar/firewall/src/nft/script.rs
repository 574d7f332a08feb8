//! The commands of one `nft` transaction.

use std::fmt::Write as _;

use super::elements::SetElementBatch;
use super::table::{Set, Table, TableName};

#[derive(Debug, Default)]
pub struct Script {
    text: String,
    first_table: Option<TableName>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectKind {
    Chain,
    /// A set or a map.
    Set,
}

impl Script {
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the first table whose contents the script declares.
    pub fn first_table(&self) -> Option<&TableName> {
        self.first_table.as_ref()
    }

    /// Declares a table that does not exist.
    pub fn create_table(&mut self, name: &TableName, table: &Table) {
        self.first_table.get_or_insert_with(|| name.clone());
        let _ = writeln!(self.text, "table {name} {{\n{table}}}");
    }

    /// Adds the contents of `table` to a table that may exist.
    pub fn extend_table(&mut self, name: &TableName, table: &Table) {
        self.declare_sets(name, &table.sets);
        self.create_table(name, &Table { sets: Vec::new(), ..table.clone() });
    }

    /// Gives each set a command of its own, because `nft` 0.9.8 crashes on a new set inside the
    /// block of an existing table.
    pub fn declare_sets(&mut self, name: &TableName, sets: &[Set]) {
        self.create_table(name, &Table::default());
        for set in sets {
            let _ = writeln!(self.text, "add {} {name} {} {}", set.keyword(), set.name, set.body());
        }
    }

    /// Deletes a table. It is declared first, so it need not exist.
    pub fn delete_table(&mut self, name: &TableName) {
        let _ = writeln!(self.text, "table {name}\ndelete table {name}");
    }

    /// Deletes the rules of all chains. The table need not exist.
    pub fn flush_table(&mut self, name: &TableName) {
        let _ = writeln!(self.text, "table {name}\nflush table {name}");
    }

    pub fn flush_set(&mut self, table: &TableName, set: &str) {
        let _ = writeln!(self.text, "flush set {table} {set}");
    }

    pub fn delete_object(&mut self, table: &TableName, kind: ObjectKind, name: &str) {
        let kind = match kind {
            ObjectKind::Chain => "chain",
            ObjectKind::Set => "set",
        };
        let _ = writeln!(self.text, "delete {kind} {table} {name}");
    }

    pub fn change_elements(&mut self, table: &TableName, batch: &SetElementBatch) {
        for (adds, set, changes) in batch.commands() {
            let elements: Vec<String> = changes.iter().map(ToString::to_string).collect();
            let verb = if adds { "add" } else { "delete" };
            let _ =
                writeln!(self.text, "{verb} element {table} {set} {{ {} }}", elements.join(", "));
        }
    }
}

/// For commands that these types cannot express.
impl From<&str> for Script {
    fn from(text: &str) -> Self {
        Self { text: text.to_owned(), first_table: None }
    }
}
