const message = require('fs').readFileSync('message', 'utf8');
const page = require('mustache').render('node: {{message}}', { message });
require('http').createServer((_, answer) => answer.end(page)).listen(8080);
