//! The import of Cisco IOS configurations: hand-written ones, and whatever else a file may hold.

mod access_lists;
mod any_text;
mod differences;
mod every_configuration;
mod forms;
mod groups;
mod meaning;
mod routers;
mod routers_command;
mod routers_meaning;
mod support;
