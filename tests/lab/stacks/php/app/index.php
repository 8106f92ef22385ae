<?php
// Stores the body of a POST request as a file and a row. Responds with the number of rows.
$db = new PDO('pgsql:host=db;connect_timeout=2', 'postgres', 'example');
if ($_SERVER['REQUEST_METHOD'] === 'POST') {
    $id = $db->query('INSERT INTO uploads DEFAULT VALUES RETURNING id')->fetchColumn();
    file_put_contents("/var/www/uploads/$id", file_get_contents('php://input'));
}
$count = (string) $db->query('SELECT count(*) FROM uploads')->fetchColumn();
header('Content-Length: ' . strlen($count));
echo $count;
