//! Integration tests for the plugin's command line, importer and lab teardown.

mod api_server;
mod cluster_command_line;
mod command_line;
mod import_cisco_ios;
mod report;
mod teardown;
mod unprotect;
