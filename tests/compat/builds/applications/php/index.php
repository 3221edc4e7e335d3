<?php
require 'Twig/autoload.php';

$twig = new Twig\Environment(new Twig\Loader\ArrayLoader(['page' => 'php: {{ message }}']));
echo $twig->render('page', ['message' => file_get_contents('message')]);
