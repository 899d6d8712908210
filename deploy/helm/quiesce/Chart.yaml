apiVersion: v2
name: quiesce
description: A replicated record store that backs itself up while it serves
version: 0.7.0
