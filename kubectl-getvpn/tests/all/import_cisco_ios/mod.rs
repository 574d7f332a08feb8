//! Tests of the Cisco IOS importer, with sample configurations and arbitrary input.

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
