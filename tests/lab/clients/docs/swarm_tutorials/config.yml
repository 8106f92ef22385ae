version: 0.1
log:
 level: info
storage:
 filesystem:
  rootdirectory: /registry_data
 delete:
  enabled: true
http:
 addr: 0.0.0.0:5000
